// Package testnet provides network fixtures for tests.
package testnet

import (
	"net"
	"testing"
)

// DeadEndpoint returns an address that closes every connection. The test keeps the port, so that no other
// program can answer there.
func DeadEndpoint(t testing.TB) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			conn.Close()
		}
	}()
	return listener.Addr().String()
}
