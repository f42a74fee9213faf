package main

import (
	"bufio"
	"crypto/ed25519"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"sync"
	"syscall"
	"time"
)

const responseBufferBytes = 1024

// connecting limits the number of concurrent connection attempts. If it is nil, there is no limit.
var connecting chan struct{}

// A relay is a server on 127.0.0.1, with the number of connections that this process has to it.
type relay struct {
	port  int
	mutex sync.Mutex
	open  int
	peak  int
}

func (r *relay) countConnections(change int) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.open += change
	if r.open > r.peak {
		r.peak = r.open
	}
}

// A link is an open HTTP/1.1 connection.
type link struct {
	net.Conn
	reader  *bufio.Reader
	relay   *relay
	resumed bool
}

// An endpoint has its own key, loopback address and TLS session cache, and at most one connection.
type endpoint struct {
	key      ed25519.PrivateKey
	name     string
	address  net.IP
	sessions tls.ClientSessionCache
	link     *link
	// latest is the packet that publish sends. acknowledged is the last one that a relay accepted.
	latest       packet
	acknowledged packet
	// began is the time from which the latency of the latest packet counts.
	began time.Time
	// beforeConnect, if it is set, is called once, when the endpoint has its first socket.
	beforeConnect func()
}

func newEndpoint(number int) *endpoint {
	seed := sha256.Sum256(fmt.Appendf(nil, "endpoint %d", number))
	key := ed25519.NewKeyFromSeed(seed[:])
	return &endpoint{
		key:      key,
		name:     zBase32.EncodeToString(key.Public().(ed25519.PublicKey)),
		address:  net.IPv4(127, byte(1+(number>>16)%254), byte(number>>8), byte(number)),
		sessions: tls.NewLRUClientSessionCache(1),
	}
}

func (e *endpoint) sign() {
	e.latest = signPacket(e.key, e.name)
}

// connect tries each relay in turn, starting with a random one, as a client does with round-robin DNS.
func (e *endpoint) connect(candidates []*relay, deadline time.Time) (err error) {
	if connecting != nil {
		connecting <- struct{}{}
		defer func() { <-connecting }()
	}
	dialer := net.Dialer{Deadline: deadline, LocalAddr: &net.TCPAddr{IP: e.address}, Control: e.prepareSocket}
	start := rand.IntN(len(candidates))
	for i := range candidates {
		to := candidates[(start+i)%len(candidates)]
		var socket net.Conn
		socket, err = dialer.Dial("tcp4", fmt.Sprintf("127.0.0.1:%d", to.port))
		if err == nil {
			to.countConnections(+1)
			e.link = &link{Conn: socket, relay: to}
			return e.handshake(deadline)
		}
		if errors.Is(err, syscall.EMFILE) {
			log.Fatal("out of file descriptors: raise the hard limit (ulimit -Hn), or use fewer endpoints")
		}
	}
	return err
}

func (e *endpoint) prepareSocket(_, _ string, socket syscall.RawConn) error {
	err := deferPortChoice(socket)
	if wait := e.beforeConnect; wait != nil {
		e.beforeConnect = nil
		wait()
	}
	return err
}

// deferPortChoice lets connect choose the local port. bind's search slows down as a storm opens more sockets.
func deferPortChoice(socket syscall.RawConn) (err error) {
	const ipBindAddressNoPort = 24 // ip(7)
	if failure := socket.Control(func(descriptor uintptr) {
		err = syscall.SetsockoptInt(int(descriptor), syscall.IPPROTO_IP, ipBindAddressNoPort, 1)
	}); failure != nil {
		return failure
	}
	return err
}

// handshake offers what iroh's rustls client offers: no ALPN, an X25519 key share, and a session ticket if
// an earlier connection left one. It doesn't validate the certificate, which costs the server nothing.
func (e *endpoint) handshake(deadline time.Time) error {
	if *useTLS {
		secured := tls.Client(e.link.Conn, &tls.Config{
			ServerName:         "localhost",
			InsecureSkipVerify: true,
			CurvePreferences:   []tls.CurveID{tls.X25519},
			ClientSessionCache: e.sessions,
		})
		secured.SetDeadline(deadline)
		if err := secured.Handshake(); err != nil {
			return err
		}
		e.link.Conn = secured
		e.link.resumed = secured.ConnectionState().DidResume
	}
	e.link.reader = bufio.NewReaderSize(e.link.Conn, responseBufferBytes)
	return nil
}

func (e *endpoint) disconnect() {
	if e.link != nil {
		e.link.Close()
		e.link.relay.countConnections(-1)
		e.link = nil
	}
}

// A reply is the outcome of a request. Its status is 0 if err is set.
type reply struct {
	status  int
	body    []byte
	resumed bool
	err     error
}

// send makes one request over the endpoint's connection, which it opens if there is none.
func (e *endpoint) send(candidates []*relay, request []byte) reply {
	result, reusable := e.roundTrip(candidates, request)
	if !reusable {
		e.disconnect()
	}
	return result
}

func (e *endpoint) roundTrip(candidates []*relay, request []byte) (result reply, reusable bool) {
	deadline := time.Now().Add(*timeout)
	if e.link == nil {
		if err := e.connect(candidates, deadline); err != nil {
			return reply{err: err}, false
		}
	}
	e.link.SetDeadline(deadline)
	if _, err := e.link.Write(request); err != nil {
		return reply{err: err}, false
	}
	response, err := http.ReadResponse(e.link.reader, nil)
	if err != nil {
		return reply{err: err}, false
	}
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return reply{err: err}, false
	}
	return reply{status: response.StatusCode, body: body, resumed: e.link.resumed}, !response.Close
}

// publish sends the latest packet with reqwest's headers, records the outcome, and returns whether it succeeded.
func (e *endpoint) publish(results *tally, began time.Time) bool {
	e.began = began
	return e.attempt(results)
}

func (e *endpoint) attempt(results *tally) bool {
	const format = "PUT /pkarr/%s HTTP/1.1\r\naccept: */*\r\nhost: localhost\r\ncontent-length: %d\r\n\r\n%s"
	result := e.send(relays, fmt.Appendf(nil, format, e.name, len(e.latest), []byte(e.latest)))
	if result.status/100 != 2 {
		results.addFailure(result.cause())
		return false
	}
	e.acknowledged = e.latest
	results.addSuccess(time.Since(e.began), result.resumed)
	return true
}

// cause describes a failure without its addresses, so that failures of the same kind can be counted together.
func (r reply) cause() string {
	var errno syscall.Errno
	switch {
	case r.err == nil:
		return fmt.Sprintf("status %d", r.status)
	case os.IsTimeout(r.err):
		return "timeout"
	case errors.As(r.err, &errno):
		return errno.Error()
	case errors.Is(r.err, io.EOF), errors.Is(r.err, io.ErrUnexpectedEOF):
		return "connection closed"
	}
	return r.err.Error()
}
