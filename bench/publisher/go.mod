module aspen/bench/publisher

go 1.19
