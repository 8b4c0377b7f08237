package pki

import (
	"crypto/ed25519"
	"crypto/x509"
	"math/big"
	"testing"
)

// FuzzPEM checks that whatever is parsed survives encoding.
func FuzzPEM(f *testing.F) {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	template := &x509.Certificate{SerialNumber: big.NewInt(1)}
	der, err := x509.CreateCertificate(nil, template, template, key.Public(), key)
	text, err2 := EncodeKey(key)
	if err != nil || err2 != nil {
		f.Fatal(err, err2)
	}
	f.Add(append(text, EncodeCertificates(&x509.Certificate{Raw: der})...))
	f.Fuzz(func(t *testing.T, text []byte) {
		if certs, err := ParseCertificates(text); err == nil {
			again, err := ParseCertificates(EncodeCertificates(certs...))
			if err != nil || !(&Bundle{Certs: certs}).Equal(&Bundle{Certs: again}) {
				t.Errorf("certificates changed: %v", err)
			}
		}
		if key, err := ParseKey(text); err == nil {
			encoded, _ := EncodeKey(key)
			again, err := ParseKey(encoded)
			if err != nil || !Matches(again, &x509.Certificate{PublicKey: key.Public()}) {
				t.Errorf("key changed: %v", err)
			}
		}
	})
}
