module aspen/bench/publisher

go 1.27
