package main

import (
	"bufio"
	"bytes"
	"log"
	"net"
	"strconv"
)

// An http1 is a kept HTTP/1.1 connection. Its requests are complete, with their headers.
type http1 struct {
	socket net.Conn
	reader *bufio.Reader
	body   []byte
}

func (c *http1) call(request []byte) []byte {
	length, isChunked := c.begin(request)
	if !isChunked {
		return take(c.reader, length)
	}
	c.body = c.body[:0]
	for chunk := c.next(); len(chunk) > 0; chunk = c.next() {
		c.body = append(c.body, chunk...)
	}
	return c.body
}

func (c *http1) subscribe(request []byte) {
	if _, isChunked := c.begin(request); !isChunked {
		log.Fatal("the response to a watch is not a stream")
	}
}

// next returns a chunk. The last one of a response is empty.
func (c *http1) next() []byte {
	length := number(c.line(), 16)
	return take(c.reader, length+len("\r\n"))[:length]
}

// begin sends a request, and reads the head of its response.
func (c *http1) begin(request []byte) (length int, isChunked bool) {
	_, err := c.socket.Write(request)
	check(err)
	if status := c.line(); !bytes.HasPrefix(status, []byte("HTTP/1.1 2")) {
		log.Fatalf("%s: %q", status, take(c.reader, c.reader.Buffered()))
	}
	for line := c.line(); len(line) > 0; line = c.line() {
		name, value, _ := bytes.Cut(line, []byte(": "))
		if bytes.EqualFold(name, []byte("content-length")) {
			length = number(value, 10)
		} else if bytes.EqualFold(name, []byte("transfer-encoding")) {
			isChunked = true
		}
	}
	return length, isChunked
}

func (c *http1) line() []byte {
	line, err := c.reader.ReadSlice('\n')
	check(err)
	return bytes.TrimSuffix(line, []byte("\r\n"))
}

func number(digits []byte, base int) int {
	value, err := strconv.ParseUint(string(digits), base, 31)
	check(err)
	return int(value)
}

// take consumes up to bufferBytes without copying them. They are valid until the next read.
func take(reader *bufio.Reader, count int) []byte {
	taken, err := reader.Peek(count)
	check(err)
	reader.Discard(count)
	return taken
}
