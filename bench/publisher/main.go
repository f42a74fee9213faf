// Command publisher sends pkarr packets to relays on loopback the way iroh endpoints do.
//
// bench/traffic.py builds and drives it. Each mode prepares its work, prints a line of JSON and waits for a
// line on standard input, so that the caller can read the server's counters around the measured part alone.
// Connections that are left idle stay open until standard input ends.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"log"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"time"
)

// The generator shares its cores with the servers, so it trades memory for fewer garbage collections.
const (
	gcPercent        = 800
	memoryLimitBytes = 2 << 30
)

var (
	mode    = flag.String("mode", "closed-loop", "closed-loop, open-loop or endpoints")
	first   = flag.Int("first", 0, "number of the first endpoint, which determines its key and its address")
	count   = flag.Int("count", 3000, "number of endpoints")
	useTLS  = flag.Bool("tls", true, "connect with TLS")
	timeout = flag.Duration("timeout", 60*time.Second, "time limit of a request, including its connection")

	clients    = flag.Int("clients", 64, "closed-loop: concurrent requests")
	handshakes = flag.Int("handshakes", 64, "closed-loop: concurrent connection attempts")
	connection = flag.String("connection", "close", "closed-loop: close, reuse or hold a connection after its PUT")
	renew      = flag.Bool("renew", false, "closed-loop: measure each endpoint's second PUT, with its session ticket")

	duration = flag.Duration("duration", 10*time.Second, "open-loop and endpoints: length of the run")
	drain    = flag.Duration("drain", 10*time.Second, "open-loop: time limit after the last arrival")
	period   = flag.Duration("period", 300*time.Second, "endpoints: time between an endpoint's publications")
	idle     = flag.Duration("idle", 90*time.Second, "open-loop and endpoints: time until an idle connection is closed")
	progress = flag.Duration("progress", time.Second, "endpoints: time between progress reports")

	relays []*relay
	stdin  = bufio.NewScanner(os.Stdin)
)

func main() {
	log.SetFlags(0)
	log.SetPrefix("publisher: ")
	debug.SetGCPercent(gcPercent)
	debug.SetMemoryLimit(memoryLimitBytes)
	flag.Func("ports", "ports of the relays on 127.0.0.1, separated by commas", addRelays)
	flag.Parse()
	if len(relays) == 0 {
		log.Fatal("-ports is required")
	}
	modes := map[string]func([]*endpoint){"closed-loop": closedLoop, "open-loop": openLoop, "endpoints": simulate}
	run, known := modes[*mode]
	if !known {
		log.Fatalf("unknown mode %q", *mode)
	}
	endpoints := make([]*endpoint, *count)
	for i := range endpoints {
		endpoints[i] = newEndpoint(*first + i)
	}
	run(endpoints)
	awaitCaller()
	runtime.KeepAlive(endpoints) // The garbage collector would close their connections.
}

func addRelays(ports string) error {
	for text := range strings.SplitSeq(ports, ",") {
		port, err := strconv.ParseUint(text, 10, 16)
		if err != nil {
			return err
		}
		relays = append(relays, &relay{port: int(port)})
	}
	return nil
}

// emit prints one line of JSON.
func emit(document any) {
	if err := json.NewEncoder(os.Stdout).Encode(document); err != nil {
		log.Fatal(err)
	}
}

// awaitCaller waits for a line on standard input, and returns false if the input has ended.
func awaitCaller() bool {
	return stdin.Scan()
}

// ready reports that the preparations are done, and returns the time at which the caller starts the run.
func ready() time.Time {
	runtime.GC()
	emit(map[string]bool{"ready": true})
	if !awaitCaller() {
		os.Exit(1)
	}
	return time.Now()
}
