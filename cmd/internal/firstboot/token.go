package firstboot

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/pki"
)

// A Token lets a host join a region, and tells it which CA to trust.
type Token struct {
	Role   string // RoleAgent or RoleServer
	Pin    string // see login.Pin
	Secret string // an agent's introduction token, or the ACL token with which a server fetches its offer
	Key    string // decrypts a server's offer; the region never sees it
}

const tokenPrefix = "rxj"

// Encode returns the token as one word.
func (t Token) Encode() string {
	return strings.TrimSuffix(strings.Join([]string{tokenPrefix, t.Role, t.Pin, t.Secret, t.Key}, ":"), ":")
}

// ParseToken reverses Token.Encode. Its error does not quote the text.
func ParseToken(text string) (Token, error) {
	switch p := strings.Split(text, ":"); {
	case len(p) == 4 && p[0] == tokenPrefix && p[1] == RoleAgent && p[3] != "":
		return Token{Role: p[1], Pin: p[2], Secret: p[3]}, nil
	case len(p) == 5 && p[0] == tokenPrefix && p[1] == RoleServer:
		return Token{Role: p[1], Pin: p[2], Secret: p[3], Key: p[4]}, nil
	}
	return Token{}, errors.New(`this is not a whole join token, which starts with "rxj:": ` +
		"create one with `rxvision agent token` or `rxvision server token`")
}

// PinOf returns the pin of the CA of the region that api calls.
func PinOf(ctx context.Context, api *client.Client) (string, error) {
	region, err := api.Region(ctx)
	if err != nil {
		return "", err
	}
	certs, err := pki.DecodeCerts("the region's CA", []byte(region.CA))
	if err != nil {
		return "", errors.New("this region has no TLS, so other hosts cannot join it: create one with `rxvision server init`")
	}
	return login.Pin(certs[0]), nil
}

// NewAgentToken creates a token with which agents can join.
func NewAgentToken(ctx context.Context, api *client.Client, request *apitype.IntroRequest) (Token, error) {
	pin, err := PinOf(ctx, api)
	if err != nil {
		return Token{}, err
	}
	intro, err := api.CreateIntroToken(ctx, request)
	if err != nil {
		return Token{}, err
	}
	return Token{Role: RoleAgent, Pin: pin, Secret: intro.Secret}, nil
}

// An offer holds what a joining server needs. It waits in a variable, encrypted with the key in the token, because the
// running servers must not know the root key.
type offer struct {
	Keys string // the secret "server", for 0.3.0, whose setup has only names and settings
	setup
}

// offerPrefix starts the name of an offer's variable, and of the policy and the ACL token that reach only it.
const offerPrefix = "rxvision-server-join-"

const offerPolicy = `namespace "default" {
  variables {
    path %q { capabilities = ["read", "write", "destroy"] }
  }
}`

type variable struct {
	Items       map[string]string
	ModifyIndex uint64 `json:",omitempty"`
}

func (t Token) offerName() string {
	return fmt.Sprintf("%s%.8x", offerPrefix, sha256.Sum256([]byte("name "+t.Key)))
}

// removeExpiredOffers deletes the offers that nobody has used in time, and the policies of all expired ones.
func removeExpiredOffers(ctx context.Context, api *client.Client) error {
	var policies []struct{ Name, Description string }
	err := api.Call(ctx, http.MethodGet, []string{"acl", "policies"}, url.Values{"prefix": {offerPrefix}}, nil, &policies)
	for _, p := range policies {
		expiry, invalid := time.Parse(time.RFC3339, strings.TrimPrefix(p.Description, "Expires at "))
		if invalid == nil && strings.HasPrefix(p.Name, offerPrefix) && time.Now().After(expiry) && err == nil {
			if err = api.Call(ctx, http.MethodDelete, []string{"var", p.Name}, nil, nil, nil); err == nil {
				err = api.Call(ctx, http.MethodDelete, []string{"acl", "policy", p.Name}, nil, nil, nil)
			}
		}
	}
	return err
}

func newCipher(secret string) cipher.AEAD {
	key := sha256.Sum256([]byte("key " + secret))
	block, _ := aes.NewCipher(key[:])              // the key has a valid size
	aead, _ := cipher.NewGCMWithRandomNonce(block) // the block is AES
	return aead
}

// NewServerToken creates a token with which one server can join. It must run on a server's host, with a client that
// has a management token.
func NewServerToken(ctx context.Context, cfg Config, api *client.Client, life time.Duration) (Token, error) {
	h := cfg.newHost()
	if err := h.openServer(); err != nil {
		return Token{}, err
	}
	unlock, err := h.lock(ctx)
	if err != nil {
		return Token{}, err
	}
	defer unlock()
	region, err := api.Region(ctx)
	if err != nil {
		return Token{}, err
	}
	if err := h.checkSameRegion(region.CA); err != nil {
		return Token{}, fmt.Errorf("%s is not a server of this host's region: log in to that one", api.Addr())
	}
	if h.hasReceived(ctx) {
		return Token{}, errors.New("this server has not applied the region's settings: run `rxvision server init` first")
	}
	shared, err := h.publish(ctx, true)
	if err != nil {
		return Token{}, err
	}
	if !region.SharedStore {
		return Token{}, errNoSharedStore(shared.Settings["backup"].text())
	}

	t := Token{Role: RoleServer, Key: rand.Text()}
	if t.Pin, err = PinOf(ctx, api); err != nil {
		return Token{}, err
	}
	plain, err := json.Marshal(offer{Keys: string(shared.Secrets["server.json"]), setup: *shared})
	if err != nil {
		return Token{}, err
	}
	if err := removeExpiredOffers(ctx, api); err != nil {
		return Token{}, err
	}
	name := t.offerName()
	sealed := base64.StdEncoding.EncodeToString(newCipher(t.Key).Seal(nil, nil, plain, nil))
	policy := map[string]string{
		"Name": name, "Rules": fmt.Sprintf(offerPolicy, name),
		"Description": "Expires at " + time.Now().Add(life).UTC().Format(time.RFC3339),
	}
	request := map[string]any{"Name": name, "Type": "client", "Policies": []string{name}, "ExpirationTTL": life}
	var created aclToken
	for _, step := range []struct {
		path    []string
		in, out any
	}{
		{[]string{"acl", "policy", name}, policy, nil},
		{[]string{"acl", "token"}, request, &created},
		{[]string{"var", name}, variable{Items: map[string]string{"offer": sealed}}, nil},
	} {
		if err := api.Call(ctx, http.MethodPut, step.path, nil, step.in, step.out); err != nil {
			return Token{}, err
		}
	}
	t.Secret = created.SecretID
	return t, nil
}

var errSpent = errors.New("the token has expired or has been used: create another with `rxvision server token`")

// fetchOffer returns a token's offer. The function spend removes it, and succeeds for only one caller.
func fetchOffer(ctx context.Context, l login.Login, t Token) (o offer, spend func() error, err error) {
	api, err := l.Client()
	if err != nil {
		return o, nil, err
	}
	path := []string{"var", t.offerName()}
	var stored variable
	err = api.Call(ctx, http.MethodGet, path, nil, nil, &stored)
	if hasCode(err, cluster.CodeForbidden) || hasCode(err, cluster.CodeNotFound) {
		err = errSpent
	}
	if err != nil {
		return o, nil, err
	}
	sealed, _ := base64.StdEncoding.DecodeString(stored.Items["offer"]) // Open rejects anything else
	plain, err := newCipher(t.Key).Open(nil, nil, sealed, nil)
	if err != nil || json.Unmarshal(plain, &o) != nil {
		return o, nil, errSpent
	}

	return o, func() error {
		unchanged := url.Values{"cas": {strconv.FormatUint(stored.ModifyIndex, 10)}}
		err := api.Call(ctx, http.MethodPut, path, unchanged, variable{Items: map[string]string{"used": "true"}}, nil)
		if hasCode(err, cluster.CodeConflict) {
			return errSpent
		}
		if err == nil {
			_ = api.Call(ctx, http.MethodDelete, path, nil, nil, nil) // what remains holds nothing
		}
		return err
	}, nil
}
