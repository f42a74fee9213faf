package main

import (
	"bufio"
	"encoding/binary"
	"log"
	"net"
)

// RFC 9113, sections 3.4 and 6.
const (
	preface          = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	frameHeaderBytes = 9

	frameData         = 0
	frameHeaders      = 1
	frameReset        = 3
	frameSettings     = 4
	frameGoAway       = 7
	frameWindowUpdate = 8

	flagEndStream  = 1
	flagAck        = 1
	flagEndHeaders = 4

	settingInitialWindow = 4
	windowBytes          = 1 << 30
)

// A grpc is an HTTP/2 connection that calls one method. Its requests are messages with their length prefix.
//
// It needs no flow control, because it sends one small request at a time, and offers a window that no run fills.
// It ignores pings. A gRPC server would send one after each request to tune its own window, which would cost it
// more here than with a client that has many calls in flight.
type grpc struct {
	socket net.Conn
	reader *bufio.Reader
	script script
	stream uint32
	unsent []byte
	body   []byte
}

func newGRPC(socket net.Conn, reader *bufio.Reader, s script) *grpc {
	c := &grpc{socket: socket, reader: reader, script: s, unsent: []byte(preface)}
	window := binary.BigEndian.AppendUint32(nil, windowBytes)
	c.queue(frameSettings, 0, 0, append([]byte{0, settingInitialWindow}, window...))
	c.queue(frameWindowUpdate, 0, 0, window)
	c.flush()
	return c
}

// call doesn't decode the status in the trailers, because a failed call has no message.
func (c *grpc) call(request []byte) []byte {
	c.send(request)
	c.body = append(c.body[:0], c.next()...)
	for hasEnded := c.script.Standing; !hasEnded; {
		var data []byte
		data, hasEnded = c.receive()
		c.body = append(c.body, data...)
	}
	return c.body
}

func (c *grpc) subscribe(request []byte) {
	c.call(request)
}

func (c *grpc) next() []byte {
	data, hasEnded := c.receive()
	if hasEnded {
		log.Fatal("a gRPC call ended without a response")
	}
	return data
}

func (c *grpc) send(request []byte) {
	if c.stream == 0 {
		c.stream = 1
		c.queue(frameHeaders, flagEndHeaders, c.stream, c.script.Headers[0])
	} else if !c.script.Standing {
		c.stream += 2
		c.queue(frameHeaders, flagEndHeaders, c.stream, c.script.Headers[1])
	}
	var flags byte = flagEndStream
	if c.script.Standing {
		flags = 0
	}
	c.queue(frameData, flags, c.stream, request)
	c.flush()
}

// receive waits for data on the current stream, or for its trailers.
func (c *grpc) receive() (data []byte, hasEnded bool) {
	for {
		header := take(c.reader, frameHeaderBytes)
		length := int(binary.BigEndian.Uint32(header) >> 8)
		kind, flags, stream := header[3], header[4], binary.BigEndian.Uint32(header[5:])
		payload := take(c.reader, length)
		switch {
		case kind == frameData:
			return payload, false
		case kind == frameHeaders && flags&flagEndStream != 0:
			return nil, true
		case kind == frameSettings && flags&flagAck == 0:
			c.queue(frameSettings, flagAck, 0, nil)
			c.flush()
		case kind == frameGoAway, kind == frameReset && stream == c.stream:
			log.Fatalf("the server aborted a gRPC call: %q", payload)
		}
	}
}

func (c *grpc) queue(kind, flags byte, stream uint32, payload []byte) {
	c.unsent = binary.BigEndian.AppendUint32(c.unsent, uint32(len(payload))<<8|uint32(kind))
	c.unsent = binary.BigEndian.AppendUint32(append(c.unsent, flags), stream)
	c.unsent = append(c.unsent, payload...)
}

func (c *grpc) flush() {
	_, err := c.socket.Write(c.unsent)
	check(err)
	c.unsent = c.unsent[:0]
}
