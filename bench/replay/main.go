// Command replay repeats prepared requests over HTTP/1.1 or gRPC, one at a time on each connection.
//
// bench/load.py builds and drives it. It reads a plan from the file in its argument, connects, prints a line of
// JSON and waits for a line on standard input, so that the caller can read the server's CPU time around the
// measured part alone. Any failed request ends the program.
//
// It shares its cores with the servers, so it has one thread, and does the same little work for both protocols:
// one write for each request, and only as much parsing as it takes to find and check the response's body.
package main

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"log"
	"net"
	"os"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	bufferBytes = 32 << 10
	// patience is how much longer than the run a connection may be in use.
	patience = 30 * time.Second
)

// A plan and its scripts are written by bench/load.py, which explains their fields.
type plan struct {
	Port     int
	TLS      bool
	Seconds  float64
	Clients  int
	Script   script
	Watchers int
	Watch    script
}

type script struct {
	Requests [][]byte
	Expected []byte
	Headers  [][]byte
	Standing bool
}

// A connection hides the protocol.
type connection interface {
	// call sends a request, and returns the body of a successful response, which is valid until the next call.
	call(request []byte) []byte
	// subscribe sends a request whose response is a stream, and waits until the server has accepted it.
	subscribe(request []byte)
	// next waits for the next piece of that stream.
	next() []byte
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func (p *plan) duration() time.Duration {
	return time.Duration(p.Seconds * float64(time.Second))
}

func (p *plan) connect(s script) connection {
	isGRPC := len(s.Headers) > 0
	socket, err := net.Dial("tcp4", fmt.Sprintf("127.0.0.1:%d", p.Port))
	check(err)
	check(socket.SetDeadline(time.Now().Add(p.duration() + patience)))
	if p.TLS {
		config := &tls.Config{ServerName: "localhost", InsecureSkipVerify: true}
		if isGRPC {
			config.NextProtos = []string{"h2"}
		}
		secured := tls.Client(socket, config)
		check(secured.Handshake())
		socket = secured
	}
	reader := bufio.NewReaderSize(socket, bufferBytes)
	if isGRPC {
		return newGRPC(socket, reader, s)
	}
	return &http1{socket: socket, reader: reader}
}

// startWatchers returns a channel that gets an element whenever a watcher receives the expected value.
func (p *plan) startWatchers() <-chan struct{} {
	events := make(chan struct{}, p.Watchers)
	for range p.Watchers {
		watcher := p.connect(p.Watch)
		watcher.subscribe(p.Watch.Requests[0])
		go func() {
			for {
				for n := bytes.Count(watcher.next(), p.Watch.Expected); n > 0; n-- {
					events <- struct{}{}
				}
			}
		}()
	}
	return events
}

// run returns the latencies. A request is complete once every watcher has seen its effect.
func (p *plan) run(clients []connection, events <-chan struct{}) (latencies []time.Duration) {
	var sent atomic.Int64
	var running sync.WaitGroup
	var mutex sync.Mutex
	end := time.Now().Add(p.duration())
	for _, client := range clients {
		running.Go(func() {
			for began := time.Now(); began.Before(end); {
				request := p.Script.Requests[int(sent.Add(1))%len(p.Script.Requests)]
				if body := client.call(request); !bytes.Contains(body, p.Script.Expected) {
					log.Fatalf("unexpected response: %.200q", body)
				}
				for range p.Watchers {
					<-events
				}
				ended := time.Now()
				mutex.Lock()
				latencies = append(latencies, ended.Sub(began))
				mutex.Unlock()
				began = ended
			}
		})
	}
	running.Wait()
	return latencies
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("replay: ")
	runtime.GOMAXPROCS(1)
	text, err := os.ReadFile(os.Args[1])
	check(err)
	var p plan
	check(json.Unmarshal(text, &p))
	events := p.startWatchers()
	clients := make([]connection, p.Clients)
	for i := range clients {
		clients[i] = p.connect(p.Script)
	}
	stdin, stdout := bufio.NewScanner(os.Stdin), json.NewEncoder(os.Stdout)
	check(stdout.Encode(map[string]bool{"ready": true}))
	if !stdin.Scan() {
		os.Exit(1)
	}

	began, cpuBefore := time.Now(), cpuTime()
	latencies := p.run(clients, events)
	elapsed, cpu := time.Since(began), cpuTime()-cpuBefore
	slices.Sort(latencies)
	check(stdout.Encode(map[string]float64{
		"requests": float64(len(latencies)),
		"seconds":  elapsed.Seconds(),
		"cpu_s":    cpu.Seconds(),
		"p50_ms":   latencies[len(latencies)/2].Seconds() * 1000,
		"p99_ms":   latencies[len(latencies)*99/100].Seconds() * 1000,
	}))
	stdin.Scan() // Closing the connections would cost the server CPU time before the caller has read it.
	runtime.KeepAlive(clients)
}
