package setup

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/BurntSushi/toml"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/flattoml"
	"kvd/cmd/kvd/internal/service"
	"kvd/lsm/smallfile"
	"kvd/netquic"
)

// maxFileBytes limits the size of an invitation or a credentials file.
const maxFileBytes = 1 << 20

// credentials is the content of a credentials file: what a client needs to use a cluster.
type credentials struct {
	Name  string   `toml:"name"`
	Addrs []string `toml:"addrs"`
	// The CA certificate and the client's certificate and key, in PEM format.
	Authority   string `toml:"ca"`
	Certificate string `toml:"certificate"`
	Key         string `toml:"key"`
}

const credentialsHeader = `# kvd credentials of a client. On its machine, run: kvd setup client FILE
# This file contains a private key. Keep it secret, and delete it after use.
`

// packCredentials returns the credentials file of a client that has a certificate in dir.
func packCredentials(dir, name string, addrs []string) ([]byte, error) {
	if _, err := netquic.LoadClient(dir, name); err != nil {
		return nil, err
	}
	c := credentials{Name: name, Addrs: addrs}
	for file, content := range c.files() {
		b, err := smallfile.Read(filepath.Join(dir, file))
		if err != nil {
			return nil, err
		}
		*content = string(b)
	}
	b, err := toml.Marshal(c)
	return append([]byte(credentialsHeader), b...), err
}

// files returns the fields of c by their file name in a certificate directory.
func (c *credentials) files() map[string]*string {
	return map[string]*string{netquic.AuthorityCertFile: &c.Authority,
		c.Name + ".pem": &c.Certificate, c.Name + ".key": &c.Key}
}

// readCredentials reads a credentials file. Other users must not have access to it.
func readCredentials(path string) (*credentials, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if info.Size() > maxFileBytes {
		return nil, fmt.Errorf("%s: %w", path, errNotCredentials)
	}

	b, err := netquic.ReadPrivate(path)
	if err != nil {
		return nil, err
	}

	c, err := parseCredentials(b)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return c, nil
}

// errNotCredentials replaces the errors of the parser, which may quote a private key.
var errNotCredentials = errors.New("not a credentials file, or corrupt or truncated")

func parseCredentials(b []byte) (*credentials, error) {
	var c credentials
	if flattoml.Decode(b, &c) != nil {
		return nil, errNotCredentials
	}

	isComplete := len(c.Addrs) > 0 && c.Authority != "" && c.Certificate != "" && c.Key != ""
	if netquic.RoleClient.CheckName(c.Name) != nil || !isComplete {
		return nil, errNotCredentials
	}
	for _, addr := range c.Addrs {
		if err := cli.CheckAddress("addr", addr); err != nil {
			return nil, err
		}
	}
	return &c, nil
}

// unpack writes the certificates and the key to the certificate directory dir and verifies them.
func (c *credentials) unpack(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	for file, content := range c.files() {
		// With -1 as the user and the group, the file belongs to those of this process.
		err := service.ReplaceFile(filepath.Join(dir, file), []byte(*content), 0o600, -1, -1)
		if err != nil {
			return err
		}
	}
	_, err := netquic.LoadClient(dir, c.Name)
	return err
}
