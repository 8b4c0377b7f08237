package service

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

// Node tells commands on the same machine how to reach the running service. The configuration file
// is not enough for that, because a member takes its ID and its address from its data directory.
// Every user can read a published Node, so it contains no secret.
type Node struct {
	Addr string `json:"addr"`
	Data string `json:"data"` // the absolute path of the data directory
	Pin  string `json:"pin"`
	// ID and TLS, the absolute path of the certificate directory, are empty for a standalone node.
	ID  string `json:"id,omitempty"`
	TLS string `json:"tls,omitempty"`
}

const nodeFile = "node.json"

// IsMember reports whether the node is a cluster member.
func (n Node) IsMember() bool { return n.ID != "" }

// Publish writes n to the runtime directory dir.
func (n Node) Publish(dir string) error {
	b, err := json.Marshal(n)
	if err != nil {
		return err
	}
	return ReplaceFile(filepath.Join(dir, nodeFile), append(b, '\n'), 0o644, -1, -1)
}

// Withdraw removes the Node that was published in dir, if there is one.
func Withdraw(dir string) error {
	if err := os.Remove(filepath.Join(dir, nodeFile)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// ReadNode reads the Node that was published in dir. The error matches fs.ErrNotExist if the
// service is not running or is still starting.
func ReadNode(dir string) (n Node, err error) {
	path := filepath.Join(dir, nodeFile)
	b, err := os.ReadFile(path)
	if err != nil {
		return n, err
	}
	if json.Unmarshal(b, &n) != nil || n.Addr == "" {
		return Node{}, fmt.Errorf("%s is corrupt; restart the kvd service", path)
	}
	return n, nil
}
