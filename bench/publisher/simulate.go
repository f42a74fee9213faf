package main

import (
	"bytes"
	"fmt"
	"log"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// simulate runs the endpoints for -duration, their first publications spread evenly over one period. When the
// caller asks for it, it then reads every endpoint's packet back from every relay.
func simulate(endpoints []*endpoint) {
	results := newTally(ready())
	end := results.began.Add(*duration)
	var running sync.WaitGroup
	for i, each := range endpoints {
		start := results.began.Add(*period / time.Duration(len(endpoints)) * time.Duration(i))
		running.Go(func() { each.run(start, end, results) })
	}
	for next := results.began.Add(*progress); next.Before(end); next = next.Add(*progress) {
		time.Sleep(time.Until(next))
		results.report(false)
	}
	running.Wait()
	results.report(true)
	if awaitCaller() {
		readBack(endpoints)
	}
}

// run follows iroh's PkarrPublisher: it publishes again one period after a success, and n seconds after the
// n-th failure in a row. It signs the packet again for each attempt.
func (e *endpoint) run(next, end time.Time, results *tally) {
	failures := 0
	for next.Before(end) {
		e.idleUntil(next)
		e.sign()
		if e.publish(results, time.Now()) {
			failures = 0
			next = time.Now().Add(*period)
		} else {
			failures++
			next = retryTime(failures)
		}
	}
	e.idleUntil(end)
}

// retryTime follows iroh, which has no jitter and no maximum delay, and ignores Retry-After.
func retryTime(failures int) time.Time {
	return time.Now().Add(time.Duration(failures) * time.Second)
}

// idleUntil follows reqwest's connection pool: the connection stays open for -idle, unless the relay closes it.
func (e *endpoint) idleUntil(wake time.Time) {
	if e.link != nil {
		expiry := time.Now().Add(*idle)
		expires := expiry.Before(wake)
		if expires {
			e.link.SetDeadline(expiry)
		} else {
			e.link.SetDeadline(wake)
		}
		_, err := e.link.reader.Peek(1)
		if expires || !os.IsTimeout(err) {
			e.link.SetDeadline(time.Time{})
			e.disconnect()
		}
	}
	time.Sleep(time.Until(wake))
}

// readBack reports how many endpoints have an acknowledged packet, and how many of those each relay has lost.
func readBack(endpoints []*endpoint) {
	var published []*endpoint
	for _, each := range endpoints {
		if each.acknowledged != nil {
			published = append(published, each)
		}
	}
	var lost []int64
	for _, from := range relays {
		lost = append(lost, countLost(published, from))
	}
	emit(map[string]any{"checked": len(published), "lost": lost})
}

func countLost(published []*endpoint, from *relay) int64 {
	var lost atomic.Int64
	shareOut(published, func(queue <-chan *endpoint) {
		reader := newEndpoint(*first)
		defer reader.disconnect()
		for each := range queue {
			request := fmt.Appendf(nil, "GET /pkarr/%s HTTP/1.1\r\nhost: localhost\r\n\r\n", each.name)
			result := reader.send([]*relay{from}, request)
			if result.status != http.StatusOK && result.status != http.StatusNotFound {
				log.Fatalf("can't read a packet back from port %d: %s", from.port, result.cause())
			}
			if result.status == http.StatusNotFound || !each.isCurrent(result.body) {
				lost.Add(1)
			}
		}
	})
	return lost.Load()
}

// isCurrent accepts the last acknowledged packet or a later one, because a failed PUT may still have been stored.
func (e *endpoint) isCurrent(stored packet) bool {
	return bytes.Equal(stored, e.acknowledged) || stored.timestamp() > e.acknowledged.timestamp()
}
