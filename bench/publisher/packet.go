package main

import (
	"crypto/ed25519"
	"encoding/base32"
	"encoding/binary"
	"fmt"
	"time"
)

const (
	homeRelay = "relay=https://euc1-1.relay.example./"
	ttl       = 30
	typeTXT   = 16
	classIN   = 1
)

var zBase32 = base32.NewEncoding("ybndrfg8ejkmcpqxot1uwisza345h769").WithPadding(base32.NoPadding)

// A packet is the body of a PUT: the signature, a timestamp in microseconds, and a DNS message.
type packet []byte

// signPacket returns what an iroh endpoint publishes by default: one TXT record with its home relay.
func signPacket(key ed25519.PrivateKey, name string) packet {
	message := dnsMessage(name)
	timestamp := uint64(time.Now().UnixMicro())
	signable := fmt.Appendf(nil, "3:seqi%de1:v%d:%s", timestamp, len(message), message) // BEP 44
	signed := ed25519.Sign(key, signable)
	signed = binary.BigEndian.AppendUint64(signed, timestamp)
	return append(signed, message...)
}

// timestamp returns 0 if the packet is too short to have one.
func (p packet) timestamp() uint64 {
	if len(p) < ed25519.SignatureSize+8 {
		return 0
	}
	return binary.BigEndian.Uint64(p[ed25519.SignatureSize:])
}

func dnsMessage(name string) []byte {
	message := []byte{0, 0, 0x80, 0, 0, 0, 0, 1, 0, 0, 0, 0} // the header of a response with one answer
	for _, label := range []string{"_iroh", name, ""} {
		message = appendCounted(message, label)
	}
	data := appendCounted(nil, homeRelay)
	message = binary.BigEndian.AppendUint16(message, typeTXT)
	message = binary.BigEndian.AppendUint16(message, classIN)
	message = binary.BigEndian.AppendUint32(message, ttl)
	message = binary.BigEndian.AppendUint16(message, uint16(len(data)))
	return append(message, data...)
}

func appendCounted(to []byte, text string) []byte {
	return append(append(to, byte(len(text))), text...)
}
