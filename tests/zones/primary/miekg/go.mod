module miekg

go 1.27

require github.com/miekg/dns v1.1.76

require (
	golang.org/x/net v0.65.0 // indirect
	golang.org/x/sys v0.51.0 // indirect
)
