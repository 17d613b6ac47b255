package auth

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeTokens is an in-memory Tokens.
type fakeTokens struct {
	mu      sync.Mutex
	holders map[string]*Holder
	err     error
	lookups int
	block   chan struct{}
}

func (f *fakeTokens) Resolve(ctx context.Context, hash string) (*Holder, error) {
	f.mu.Lock()
	f.lookups++
	h := f.holders[hash]
	err := f.err
	block := f.block
	f.mu.Unlock()
	if block != nil {
		select {
		case <-block:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return h, err
}

func (f *fakeTokens) set(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}

// takeLookups returns the number of lookups since it was last called.
func (f *fakeTokens) takeLookups() (n int) {
	f.set(func() {
		n = f.lookups
		f.lookups = 0
	})
	return n
}

func rulesOf(t *testing.T, text string) *acl.ACL {
	t.Helper()
	p, err := acl.Parse(text)
	if err != nil {
		t.Fatal(err)
	}
	return acl.Compile(p)
}

func newCache(t *testing.T) (*TokenCache, *fakeTokens) {
	f := &fakeTokens{holders: map[string]*Holder{
		acl.HashSecret("good"): {ACL: rulesOf(t, `model "m" { capabilities = ["infer"] }`)},
		acl.HashSecret("all"):  {ACL: acl.All},
		"":                     {ACL: new(acl.ACL)},
	}}
	return NewTokenCache(f, prometheus.NewRegistry()), f
}

func (c *TokenCache) status(secret, model string) int {
	_, err := c.Authorize(context.Background(), secret, model, acl.ModelInfer)
	if err == nil {
		return 200
	}
	return oip.StatusOf(err)
}

func TestTokenCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCache(t)
		check := func(what, secret, model string, want, asks int) {
			t.Helper()
			if got := c.status(secret, model); got != want {
				t.Errorf("%s: %d, want %d", what, got, want)
			}
			if got := f.takeLookups(); got != asks {
				t.Errorf("%s: got %d lookups, want %d", what, got, asks)
			}
		}
		check("first", "good", "m", 200, 1)
		check("again", "good", "m", 200, 0)
		check("another model", "good", "n", 403, 0)
		check("management token", "all", "n", 200, 1)
		check("anonymous", "", "m", 403, 1)
		check("unknown", "bad", "m", 403, 1)
		check("unknown again", "bad", "m", 403, 0)
		f.set(func() { f.holders[acl.HashSecret("bad")] = &Holder{ACL: acl.All} })
		time.Sleep(unknownFresh)
		check("after creation", "bad", "m", 200, 1)

		f.set(func() { delete(f.holders, acl.HashSecret("good")) })
		time.Sleep(TokenFresh - unknownFresh - time.Nanosecond)
		check("deleted but cached", "good", "m", 200, 0)
		time.Sleep(time.Nanosecond)
		check("deleted", "good", "m", 403, 1)
		check("still deleted", "good", "m", 403, 0)

		// While the servers are down, cached tokens work for the grace period and all others fail.
		f.set(func() { f.err = errors.New("down") })
		time.Sleep(TokenFresh)
		check("known", "all", "m", 200, 1)
		check("during backoff", "all", "m", 200, 0)
		time.Sleep(lookupBackoff)
		check("after backoff", "all", "m", 200, 1)
		check("unknown", "new", "m", 503, 1)
		check("unknown again", "new", "m", 503, 1)
		check("previously unknown", "good", "m", 503, 1)
		time.Sleep(DefaultGrace - 2*TokenFresh - 2*lookupBackoff)
		check("almost the grace period", "all", "m", 200, 1)
		time.Sleep(TokenFresh)
		check("over the grace period", "all", "m", 503, 1)
		f.set(func() { f.err = nil })
		check("servers are back", "all", "m", 200, 1)

		f.set(func() {
			f.holders[acl.HashSecret("brief")] = &Holder{ACL: acl.All, Expires: time.Now().Add(10 * time.Second)}
		})
		check("before expiry", "brief", "m", 200, 1)
		time.Sleep(10 * time.Second)
		check("at expiry", "brief", "m", 403, 0)
	})
}

// TestConcurrentRequestsShareLookup checks that requests with the same token share one lookup, even if the first
// client disconnects.
func TestConcurrentRequestsShareLookup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCache(t)
		f.set(func() { f.block = make(chan struct{}) })
		first, leave := context.WithCancel(context.Background())
		var wg sync.WaitGroup
		var good atomic.Int32
		for i := range 50 {
			wg.Go(func() {
				ctx := context.Background()
				if i == 0 {
					ctx = first
				}
				if _, err := c.Authorize(ctx, "good", "m", acl.ModelInfer); err == nil {
					good.Add(1)
				}
			})
		}
		synctest.Wait()
		leave()
		close(f.block)
		wg.Wait()
		if asks := f.takeLookups(); asks != 1 || good.Load() != 50 {
			t.Errorf("got %d lookups and %d authorized requests, want 1 and 50", asks, good.Load())
		}
	})
}

// TestGuessesAreBounded checks that token guessing neither evicts valid tokens nor floods an unresponsive server with
// lookups.
func TestGuessesAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := newCache(t)
		if got := c.status("good", "m"); got != 200 {
			t.Fatal(got)
		}
		for i := range 3 * maxUnknown {
			c.status(fmt.Sprint("guess ", i), "m")
		}
		f.takeLookups()
		if got := c.status("good", "m"); got != 200 || f.takeLookups() != 0 ||
			c.known.Len() != 1 || c.unknown.Len() != maxUnknown {
			t.Errorf("after guessing: status %d, %d known and %d unknown tokens cached", got, c.known.Len(), c.unknown.Len())
		}
		f.set(func() { f.block = make(chan struct{}) })
		var wg sync.WaitGroup
		var refused atomic.Int32
		for i := range 10 * maxLookups {
			wg.Go(func() {
				if c.status(fmt.Sprint("slow ", i), "m") == 503 {
					refused.Add(1)
				}
			})
		}
		synctest.Wait()
		if asks := f.takeLookups(); asks != maxLookups {
			t.Errorf("got %d concurrent lookups, want maxLookups", asks)
		}
		wg.Wait()
		if refused.Load() != 10*maxLookups {
			t.Errorf("got %d rejections with 503, want %d", refused.Load(), 10*maxLookups)
		}
		for i := range MaxTokens + 10 {
			f.set(func() {
				f.block = nil
				f.holders[acl.HashSecret(fmt.Sprint("client ", i))] = &Holder{ACL: acl.All}
			})
			if got := c.status(fmt.Sprint("client ", i), "m"); got != 200 {
				t.Fatal(got)
			}
		}
		if n := c.known.Len(); n != MaxTokens {
			t.Errorf("got %d cached tokens, want MaxTokens", n)
		}
	})
}

// permissiveServer resolves every token to a management token.
type permissiveServer struct{ pb.UnimplementedFleetServer }

func (permissiveServer) ResolveToken(context.Context, *pb.ResolveTokenRequest) (*pb.ResolveTokenReply, error) {
	return &pb.ResolveTokenReply{Found: true, Management: true}, nil
}

// TestStaleTokenOutlivesServer checks that a failed refresh over a real connection does not revoke a token.
func TestStaleTokenOutlivesServer(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	pb.RegisterFleetServer(server, permissiveServer{})
	go server.Serve(l)
	defer server.Stop()
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	c := NewTokenCache(FleetTokens(conn), prometheus.NewRegistry())
	if got := c.status("known", "m"); got != 200 {
		t.Fatalf("server up: status %d, want 200", got)
	}
	server.Stop()
	c.known.Get(acl.HashSecret("known")).fresh = time.Time{}
	if got := c.status("known", "m"); got != 200 {
		t.Errorf("server down: status %d, want 200", got)
	}
}

func TestKeysOfOneCreatorAreBounded(t *testing.T) {
	c, f := newCache(t)
	c.status("good", "m")
	for i := range 2 * cluster.MaxKeys {
		key := fmt.Sprint("key ", i)
		f.set(func() {
			f.holders[acl.HashSecret(key)] = &Holder{ACL: acl.All, Caller: Caller{Key: key, LimitedAs: "ann"}}
		})
		c.status(key, "m")
	}

	if got, want := c.known.Len(), 1+cluster.MaxKeys; got != want {
		t.Errorf("got %d cached tokens, want %d", got, want)
	}
	if c.known.Peek(acl.HashSecret("good")) == nil {
		t.Error("the keys have evicted another person's token")
	}
}
