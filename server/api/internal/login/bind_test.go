package login

import (
	"reflect"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/rxvision/rxvision/cluster"
)

func TestMapClaims(t *testing.T) {
	claims, err := decodeClaims([]byte(`{"id":9007199254740993,"a/b":{"c":[true,"x"]},"group":"one"}`))
	if err != nil {
		t.Fatal(err)
	}
	config := &cluster.AuthMethodConfig{
		ClaimMappings:     map[string]string{"id": "id", "/a~1b/c/1": "nested", "/a~1b/c/2": "missing"},
		ListClaimMappings: map[string]string{"/a~1b/c": "list", "group": "single", "nosuch": "missing"},
	}
	got, err := MapClaims(config, claims)
	want := &User{
		Value: map[string]string{"id": "9007199254740993", "nested": "x", "missing": ""},
		List:  map[string][]string{"list": {"true", "x"}, "single": {"one"}, "missing": {}},
	}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, %v; want %+v", got, err, want)
	}
	for selector, want := range map[string]bool{
		"": true, "one in list.single": true, "on in list.single": false, `value.nested == "y"`: false,
		`(value.nested == "y" or (x in list.list and value.missing is empty))`: true,
	} {
		if _, err := parseSelector(selector); err != nil && selector != "" || got.matches(selector) != want {
			t.Errorf("selector %q: want %v (%v)", selector, want, err)
		}
	}
	config.ClaimMappings["a/b"] = "object"
	if _, err := MapClaims(config, claims); err == nil {
		t.Error("an object was mapped to a value")
	}
}

func TestBindNameNeedsAValidValue(t *testing.T) {
	rule := &cluster.BindingRule{BindName: "${value.team}admin"}
	for value, want := range map[string]string{"ML-": "ml-admin", "": "", "a b": "", "\u212a": ""} {
		got, ok := bindName(rule, func(string) string { return value })
		if ok != (want != "") || ok && got != want {
			t.Errorf("value %q: got %q, %v; want %q", value, got, ok, want)
		}
	}
}

func TestLeeways(t *testing.T) {
	now := time.Now()
	at := func(d time.Duration) *jwt.NumericDate { return jwt.NewNumericDate(now.Add(d)) }
	const hour = int64(time.Hour)
	late := jwt.Claims{Expiry: at(-30 * time.Minute)}
	early := jwt.Claims{Expiry: at(time.Hour), NotBefore: at(30 * time.Minute)}
	for i, test := range []struct {
		config cluster.AuthMethodConfig
		claims jwt.Claims
		valid  bool
	}{
		{cluster.AuthMethodConfig{}, jwt.Claims{Expiry: at(-30 * time.Second)}, true},
		{cluster.AuthMethodConfig{ClockSkewLeeway: -1}, jwt.Claims{Expiry: at(-30 * time.Second)}, false},
		{cluster.AuthMethodConfig{ExpirationLeeway: hour}, late, true},
		{cluster.AuthMethodConfig{ExpirationLeeway: hour}, early, false},
		{cluster.AuthMethodConfig{NotBeforeLeeway: hour}, late, false},
		{cluster.AuthMethodConfig{NotBeforeLeeway: hour}, early, true},
	} {
		if err := checkClaims(&cluster.AuthMethod{Config: test.config}, &test.claims, now); (err == nil) != test.valid {
			t.Errorf("case %d: got %v, want valid = %v", i, err, test.valid)
		}
	}
}

func TestPerson(t *testing.T) {
	for want, claims := range map[string]Claims{
		"ann@example.com": {"sub": "1", "email": "ann@example.com"},
		"2":               {"sub": "2", "email": "ann@example.com", "email_verified": false},
		"3":               {"sub": "3", "email": "ann"},
	} {
		if got := Person(new(cluster.AuthMethod), claims, "OIDC-sso"); got != want {
			t.Errorf("%v: got %q, want %q", claims, got, want)
		}
	}
	if got := Person(&cluster.AuthMethod{TokenNameFormat: "${value.user}"}, Claims{"sub": "1"}, "ann"); got != "ann" {
		t.Errorf("with a claim in the token's name: got %q, want ann", got)
	}
}
