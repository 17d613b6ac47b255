package identity

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
)

// keySize is the size of every symmetric key in bytes, which selects AES-256.
const keySize = 32

// A KEK is a key-encryption key. Operators give it to every server, and it never enters the replicated state.
type KEK struct {
	fingerprint string
	aead        cipher.AEAD
}

// NewKEKText returns a random KEK as a line of text.
func NewKEKText() []byte {
	return []byte(base64.StdEncoding.EncodeToString(randomKey()) + "\n")
}

// ParseKEKs parses one base64-encoded KEK per line. Its errors never quote the text.
func ParseKEKs(text []byte) ([]KEK, error) {
	var keks []KEK
	for i, word := range strings.Fields(string(text)) {
		key, err := base64.StdEncoding.DecodeString(word)
		if err != nil || len(key) != keySize {
			return nil, fmt.Errorf("key %d is not %d bytes in base64", i+1, keySize)
		}
		aead, err := newAEAD(key)
		if err != nil {
			return nil, err
		}
		sum := sha256.Sum256(append([]byte("rxvision key-encryption key\x00"), key...))
		keks = append(keks, KEK{hex.EncodeToString(sum[:8]), aead})
	}
	if keks == nil {
		return nil, errors.New("it contains no key")
	}
	return keks, nil
}

// String returns the KEK's fingerprint, which is not secret.
func (k KEK) String() string { return k.fingerprint }

func randomKey() []byte {
	key := make([]byte, keySize)
	_, _ = rand.Read(key) // never fails
	return key
}

// newAEAD returns AES-GCM that chooses a nonce for each message and stores it in the message.
func newAEAD(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}
