package pki

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"
)

// Bundle is an immutable set of trusted CA certificates. They need not be root certificates.
type Bundle struct {
	Certs []*x509.Certificate // not empty
	pool  *x509.CertPool
}

// NewBundle returns the bundle of certs, which must all be CA certificates. The caller must pass at
// least one.
func NewBundle(certs []*x509.Certificate) (*Bundle, error) {
	b := &Bundle{Certs: certs, pool: x509.NewCertPool()}
	for _, c := range certs {
		if !c.IsCA || (c.KeyUsage != 0 && c.KeyUsage&x509.KeyUsageCertSign == 0) {
			return nil, errors.New("not a CA certificate")
		}
		if IsRoot(c) { // the signature of a root adds no trust, but it reveals a corrupt file
			err := c.CheckSignature(c.SignatureAlgorithm, c.RawTBSCertificate, c.Signature)
			if err != nil {
				return nil, err
			}
		}
		b.pool.AddCert(c)
	}
	return b, nil
}

// IsRoot reports whether a certificate names itself as its issuer.
func IsRoot(c *x509.Certificate) bool {
	return bytes.Equal(c.RawIssuer, c.RawSubject) &&
		(len(c.AuthorityKeyId) == 0 || bytes.Equal(c.AuthorityKeyId, c.SubjectKeyId))
}

// SharesKey reports whether both bundles trust some CA key.
func (b *Bundle) SharesKey(other *Bundle) bool {
	return slices.ContainsFunc(b.Certs, func(x *x509.Certificate) bool {
		return slices.ContainsFunc(other.Certs, func(y *x509.Certificate) bool {
			return bytes.Equal(x.RawSubjectPublicKeyInfo, y.RawSubjectPublicKeyInfo)
		})
	})
}

// Equal reports whether both bundles have the same certificates in the same order.
func (b *Bundle) Equal(other *Bundle) bool {
	return slices.EqualFunc(b.Certs, other.Certs, (*x509.Certificate).Equal)
}

// ExpiredError reports a chain that is signed by a trusted CA, but has a certificate that is not
// valid at the time of the verification.
type ExpiredError struct{ cert *x509.Certificate }

func (e *ExpiredError) Error() string {
	period := fmt.Sprintf("valid from %s to %s", e.cert.NotBefore.Format(time.DateOnly),
		e.cert.NotAfter.Format(time.DateOnly))
	if e.cert.IsCA {
		return fmt.Sprintf("the CA certificate %q is %s", e.cert.Subject.CommonName, period)
	}
	return period
}

// Verify checks that chain, a leaf and its intermediates, leads to a CA of the bundle and allows
// client authentication, and also server authentication if isServer is set. It returns the time at
// which the leaf's issuers stop being valid.
func (b *Bundle) Verify(chain []*x509.Certificate, now time.Time,
	isServer bool) (until time.Time, err error) {
	o := x509.VerifyOptions{Roots: b.pool, Intermediates: x509.NewCertPool(), CurrentTime: now,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	for _, c := range chain[1:] {
		o.Intermediates.AddCert(c)
	}

	paths, err := chain[0].Verify(o)
	if err != nil { // report an expired certificate as such, if the signatures are valid
		for _, c := range b.signedPath(chain) {
			if now.Before(c.NotBefore) || now.After(c.NotAfter) {
				return until, &ExpiredError{c}
			}
		}
		return until, err
	}

	// x509 accepts a path that allows any one of VerifyOptions.KeyUsages, so it cannot require two
	// usages. Server authentication is therefore checked here.
	if isServer {
		paths = slices.DeleteFunc(paths, func(path []*x509.Certificate) bool {
			return slices.ContainsFunc(path, excludesServers)
		})
		if len(paths) == 0 {
			return until, x509.CertificateInvalidError{Cert: chain[0],
				Reason: x509.IncompatibleUsage}
		}
	}

	// A path is valid until the earliest expiry among its issuers. The chain is valid for as long
	// as any of its paths is.
	for _, path := range paths {
		end := path[len(path)-1].NotAfter
		for _, c := range path[1:] {
			if c.NotAfter.Before(end) {
				end = c.NotAfter
			}
		}
		if end.After(until) {
			until = end
		}
	}
	return until, nil
}

// excludesServers reports whether the extended key usage of c rules out server authentication.
func excludesServers(c *x509.Certificate) bool {
	return len(c.ExtKeyUsage)+len(c.UnknownExtKeyUsage) > 0 &&
		!slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth) &&
		!slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageAny)
}

// signedPath returns the certificates from the leaf of chain to a CA of the bundle, or nil if the
// signatures do not lead to one. It checks nothing but signatures, and serves only to explain a
// failed verification.
func (b *Bundle) signedPath(chain []*x509.Certificate) []*x509.Certificate {
	const maxDepth = 4 // bounds the work that a remote side can cause
	for i, c := range chain[:min(len(chain), maxDepth)] {
		if i > 0 && chain[i-1].CheckSignatureFrom(c) != nil {
			return nil
		}
		for _, ca := range b.Certs {
			if bytes.Equal(c.RawIssuer, ca.RawSubject) && c.CheckSignatureFrom(ca) == nil {
				return append(slices.Clone(chain[:i+1]), ca)
			}
		}
	}
	return nil
}
