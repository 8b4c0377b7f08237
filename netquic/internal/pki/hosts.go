package pki

import (
	"crypto/x509"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
)

// CheckHost returns an error unless host is an IP address or a DNS name that a certificate can
// hold. A name may begin with the wildcard label "*".
func CheckHost(host string) error {
	if ip, err := netip.ParseAddr(host); err == nil && !ip.IsUnspecified() {
		return nil
	}
	labels := strings.Split(strings.TrimPrefix(canonical(host), "*."), ".")
	isNumeric := strings.Trim(labels[len(labels)-1], "0123456789") == ""
	if len(host) > 253 || isNumeric || slices.ContainsFunc(labels, isBadLabel) {
		return fmt.Errorf("invalid host %q: must be a DNS name or an IP address, without a port",
			host)
	}
	return nil
}

func isBadLabel(label string) bool {
	return label == "" || len(label) > 63 || label[0] == '-' ||
		strings.Trim(label, "abcdefghijklmnopqrstuvwxyz0123456789-_") != ""
}

// canonical returns the form in which Hosts reports a host.
func canonical(host string) string {
	if ip, err := netip.ParseAddr(host); err == nil {
		return ip.WithZone("").Unmap().String()
	}
	return strings.ToLower(strings.TrimSuffix(host, "."))
}

// AddHosts adds valid hosts to the subject alternative names of a template, without duplicates.
func AddHosts(template *x509.Certificate, hosts ...string) {
	for _, host := range hosts {
		host = canonical(host)
		if slices.Contains(Hosts(template), host) {
			continue
		}
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
}

// Hosts returns the DNS names and then the IP addresses in a certificate.
func Hosts(cert *x509.Certificate) []string {
	hosts := slices.Clone(cert.DNSNames)
	for _, ip := range cert.IPAddresses {
		hosts = append(hosts, ip.String())
	}
	return hosts
}

// Missing returns the hosts for which a TLS client would reject cert.
func Missing(cert *x509.Certificate, hosts []string) []string {
	return slices.DeleteFunc(slices.Clone(hosts), func(host string) bool {
		return cert.VerifyHostname(canonical(host)) == nil
	})
}
