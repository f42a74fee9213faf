package main

import (
	"log"
	"sync"
	"time"
)

// Endpoints arrive in groups, because waking up for each one would take CPU time from the relays.
const arrivalTick = 10 * time.Millisecond

// closedLoop publishes once for each endpoint, with a fixed number of requests in flight.
func closedLoop(endpoints []*endpoint) {
	if *connection != "close" && *connection != "reuse" && *connection != "hold" {
		log.Fatalf("unknown value %q of -connection", *connection)
	}
	connecting = make(chan struct{}, *handshakes)
	if !*renew {
		// Without a session cache a client asks for no ticket. iroh-dns-server's answer would wait about 40 ms
		// behind its tickets, so a fixed number of clients would measure that delay instead of its capacity.
		for _, each := range endpoints {
			each.sessions = nil
		}
	} else {
		signAll(endpoints)
		unmeasured := newTally(time.Now())
		publishAll(endpoints, unmeasured)
		if len(unmeasured.failures) > 0 {
			log.Fatalf("first publications failed: %v", unmeasured.failures)
		}
	}
	signAll(endpoints)
	results := newTally(ready())
	publishAll(endpoints, results)
	results.report(true)
}

func signAll(endpoints []*endpoint) {
	for _, each := range endpoints {
		each.sign()
	}
}

func publishAll(endpoints []*endpoint, results *tally) {
	shareOut(endpoints, func(queue <-chan *endpoint) {
		var previous endpoint
		for each := range queue {
			each.link = previous.link
			each.publish(results, time.Now())
			switch *connection {
			case "close":
				each.disconnect()
			case "reuse":
				previous.link = each.link
				each.link = nil
			}
		}
		previous.disconnect()
	})
}

// shareOut runs -clients workers that take the endpoints from one queue, and waits for them.
func shareOut(endpoints []*endpoint, work func(<-chan *endpoint)) {
	queue := make(chan *endpoint, len(endpoints))
	for _, each := range endpoints {
		queue <- each
	}
	close(queue)
	var workers sync.WaitGroup
	for range *clients {
		workers.Go(func() { work(queue) })
	}
	workers.Wait()
}

// openLoop starts the endpoints evenly over -duration, regardless of how fast the relays respond. Each retries
// until its packet is acknowledged, and then holds its connection. Latency counts from the scheduled arrival, to
// avoid coordinated omission. There is one report after the last arrival, and another when all endpoints have
// been served or -drain has passed.
//
// The endpoints get their goroutines and sockets beforehand, because creating them takes CPU time from the relays.
func openLoop(endpoints []*endpoint) {
	signAll(endpoints)
	results := newTally(time.Now())
	arrivals := make([]chan time.Time, len(endpoints))
	var prepared, requests sync.WaitGroup
	prepared.Add(len(endpoints))
	for i, each := range endpoints {
		arrival := make(chan time.Time, 1)
		arrivals[i] = arrival
		each.beforeConnect = func() {
			prepared.Done()
			each.began = <-arrival
		}
		requests.Go(func() {
			for failures := 1; !each.attempt(results); failures++ {
				each.idleUntil(retryTime(failures))
			}
		})
	}
	prepared.Wait()
	results.began = ready()
	for i, arrival := range arrivals {
		due := results.began.Add(*duration / time.Duration(len(endpoints)) * time.Duration(i))
		time.Sleep(time.Until(due.Truncate(arrivalTick).Add(arrivalTick)))
		arrival <- due
	}
	results.report(false)
	served := make(chan struct{})
	go func() {
		requests.Wait()
		close(served)
	}()
	select {
	case <-served:
	case <-time.After(time.Until(results.began.Add(*duration + *drain))):
	}
	results.report(true)
}
