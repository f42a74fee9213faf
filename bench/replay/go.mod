module aspen/bench/replay

go 1.27
