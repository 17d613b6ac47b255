package freeport

import (
	"errors"
	"net"
	"syscall"
	"testing"
)

// Without reservations, 400 random ports of the range include a duplicate in all but one of 100,000 runs.
func TestAddressesAreDistinctAndUsable(t *testing.T) {
	seen := map[string]bool{}
	for range 400 {
		addr, err := Addr()
		if err != nil {
			t.Fatal(err)
		}
		if seen[addr] {
			t.Fatalf("got %s twice", addr)
		}
		seen[addr] = true

		l, err := net.Listen("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		l.Close()
	}
}

func TestPortOfAnotherServerIsSkipped(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.2:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	if err := reserve(l.Addr().(*net.TCPAddr).Port); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("got %v, want %v", err, syscall.EADDRINUSE)
	}
}
