package tracking

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/lobby"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestIdleStrangersBlockNobody(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	rxtest.Must(t, err)
	relay := new(servers).relay(t.TempDir())
	server := &http.Server{Handler: relay, ReadHeaderTimeout: time.Hour}
	defer server.Close()
	go func() { _ = lobby.Serve(server, l, 2) }()

	dial := func() net.Conn {
		conn, err := net.Dial("tcp", l.Addr().String())
		rxtest.Must(t, err)
		t.Cleanup(func() { conn.Close() })
		rxtest.Must(t, conn.SetDeadline(time.Now().Add(30*time.Second)))
		return conn
	}
	call := func(conn net.Conn) {
		t.Helper()
		fmt.Fprintf(conn, "GET %sruns/get HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer secret\r\n\r\n", apiRoot)
		res, err := http.ReadResponse(bufio.NewReader(conn), nil)
		rxtest.Must(t, err)
		defer res.Body.Close()
		if res.StatusCode != http.StatusOK {
			t.Fatalf("got status %d, want 200", res.StatusCode)
		}
	}

	early := dial()
	call(early)
	for range 3 * lobby.MaxStrangers {
		dial()
	}
	call(dial())
	call(early)
}
