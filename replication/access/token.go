package access

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"strings"
)

// TokenPrefix starts every token, so that secret scanners can recognize one.
const TokenPrefix = "kvd_"

const (
	tokenRandomBytes = 24
	tokenLength      = len(TokenPrefix) + 2*tokenRandomBytes
)

// TokenHash is the SHA-256 hash of a token. The zero value means no token. A token has 192 random
// bits, so it needs neither a salt nor a slow hash function.
type TokenHash [sha256.Size]byte

// NewToken generates a token.
func NewToken() string {
	var random [tokenRandomBytes]byte
	_, _ = rand.Read(random[:]) // never fails
	return TokenPrefix + hex.EncodeToString(random[:])
}

// HashToken returns the hash under which a token is stored.
func HashToken(token string) TokenHash { return sha256.Sum256([]byte(token)) }

var errMalformedToken = errors.New("the token is malformed; a token is `kvd_` followed by 48 " +
	"hexadecimal digits, as printed by `kvd user add`")

// CheckToken returns an error if token does not have the form of a generated token. The error does
// not contain the token.
func CheckToken(token string) error {
	if len(token) != tokenLength || !strings.HasPrefix(token, TokenPrefix) {
		return errMalformedToken
	}
	for _, c := range []byte(token[len(TokenPrefix):]) {
		isDigit := '0' <= c && c <= '9'
		isHexLetter := 'a' <= c && c <= 'f'
		if !isDigit && !isHexLetter {
			return errMalformedToken
		}
	}
	return nil
}

// IsZero reports whether h stands for no token.
func (h TokenHash) IsZero() bool { return h == TokenHash{} }

// MarshalText returns the hash in hexadecimal.
func (h TokenHash) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, h[:]), nil }

// UnmarshalText parses a hash in hexadecimal.
func (h *TokenHash) UnmarshalText(text []byte) error {
	if len(text) == hex.EncodedLen(len(h)) {
		if _, err := hex.Decode(h[:], text); err == nil {
			return nil
		}
	}
	return errors.New("a token hash must have 64 hexadecimal digits")
}
