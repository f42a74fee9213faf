package main

import (
	"maps"
	"slices"
	"sync"
	"time"
)

// A tally collects the outcomes of PUTs from many goroutines.
type tally struct {
	mutex     sync.Mutex
	began     time.Time
	latencies []time.Duration
	resumed   int
	failures  map[string]int
}

// A summary is read by `Summary` in bench/traffic.py. Its latencies cover only acknowledged PUTs.
type summary struct {
	Seconds         float64        `json:"seconds"`
	Acknowledged    int            `json:"acknowledged"`
	Resumed         int            `json:"resumed"`
	Failures        map[string]int `json:"failures"`
	P50Ms           float64        `json:"p50_ms"`
	P99Ms           float64        `json:"p99_ms"`
	MaxMs           float64        `json:"max_ms"`
	Connections     []int          `json:"connections"`
	PeakConnections []int          `json:"peak_connections"`
	Final           bool           `json:"final"`
}

func newTally(began time.Time) *tally {
	return &tally{began: began, failures: map[string]int{}}
}

func (t *tally) addSuccess(latency time.Duration, resumed bool) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.latencies = append(t.latencies, latency)
	if resumed {
		t.resumed++
	}
}

func (t *tally) addFailure(cause string) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.failures[cause]++
}

// report prints a summary of everything so far.
func (t *tally) report(final bool) {
	emit(t.summarize(final))
}

func (t *tally) summarize(final bool) summary {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	result := summary{
		Seconds:      time.Since(t.began).Seconds(),
		Acknowledged: len(t.latencies),
		Resumed:      t.resumed,
		Failures:     map[string]int{},
		Final:        final,
	}
	maps.Copy(result.Failures, t.failures)
	slices.Sort(t.latencies)
	result.P50Ms = percentileMs(t.latencies, 50)
	result.P99Ms = percentileMs(t.latencies, 99)
	result.MaxMs = percentileMs(t.latencies, 100)
	for _, each := range relays {
		each.mutex.Lock()
		result.Connections = append(result.Connections, each.open)
		result.PeakConnections = append(result.PeakConnections, each.peak)
		each.mutex.Unlock()
	}
	return result
}

func percentileMs(sorted []time.Duration, percent int) float64 {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[(len(sorted)-1)*percent/100].Seconds() * 1000
}
