// Sends TSIG-signed zone transfer requests and dynamic updates with miekg/dns, the library that external-dns
// and cert-manager use.
//
//	miekg SERVER ZONE KEY SECRET list
//	miekg SERVER ZONE KEY SECRET insert|remove|replace RECORD...
package main

import (
	"fmt"
	"os"
	"time"

	"github.com/miekg/dns"
)

func main() {
	server, zone, key, secret, action := os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	secrets := map[string]string{key: secret}
	message := new(dns.Msg)
	if action == "list" {
		message.SetAxfr(zone)
		message.SetTsig(key, dns.HmacSHA256, 300, time.Now().Unix())
		transfer := &dns.Transfer{TsigSecret: secrets}
		parts, err := transfer.In(message, server)
		check(err)
		for part := range parts {
			check(part.Error)
			for _, record := range part.RR {
				fmt.Println(record)
			}
		}
		return
	}
	var records []dns.RR
	for _, text := range os.Args[6:] {
		record, err := dns.NewRR(text)
		check(err)
		records = append(records, record)
	}
	message.SetUpdate(zone)
	switch action {
	case "remove":
		message.Remove(records)
	case "replace":
		message.RemoveRRset(records)
		fallthrough
	case "insert":
		message.Insert(records)
	}
	message.SetTsig(key, dns.HmacSHA256, 300, time.Now().Unix())
	client := &dns.Client{TsigSecret: secrets}
	reply, _, err := client.Exchange(message, server)
	check(err)
	fmt.Println(dns.RcodeToString[reply.Rcode])
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
