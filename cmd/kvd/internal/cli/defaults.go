package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/service"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/server"
)

// A client command without connection settings chooses its node from the first of these sources
// that exists: the user's profile, which is a file that "kvd setup client" writes; the packaged
// service, which is the node that the kvd package runs on this machine (see package service); and
// DefaultListen.

// defaultSources are the places that select a node for a command that names none.
type defaultSources struct {
	profile       string // the user's client.toml; "" if the user has no configuration directory
	runtimeDir    string // see service.RuntimeDir
	serviceConfig string // exists if the package is installed
}

func machineDefaults() defaultSources {
	profile, _ := ProfilePath()
	return defaultSources{profile, service.RuntimeDir, service.ConfigFile}
}

// ProfilePath returns the path of the user's default connection settings, which "kvd setup client"
// writes. The file has the format of a configuration file.
func ProfilePath() (string, error) {
	dir, err := os.UserConfigDir()
	if err != nil {
		return "", fmt.Errorf("cannot locate your configuration directory: %w", err)
	}
	return filepath.Join(dir, "kvd", "client.toml"), nil
}

// profileSettings are the keys that a profile may have.
var profileSettings = []string{"addr", "cert", "pin", "timeout", "tls", "token-file"}

// isSet reports whether the user has given one of the named settings.
func (env *Env) isSet(names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool {
		return env.Origins[name] != "" && env.Origins[name] != OriginDefault
	})
}

// hasCredentials reports whether the user has chosen an identity.
func (env *Env) hasCredentials() bool { return env.Client.Name != "" || env.Client.hasToken() }

// applyConnectionDefaults selects the node of a client command from the user's profile, or else
// selects the packaged service. Each source provides the address, the trust and the credentials
// together. If the user names a node or a way to verify one, no source applies, so the default
// credentials never reach an address that the user named.
func (env *Env) applyConnectionDefaults(cmd *cobra.Command, from defaultSources) error {
	if cmd.Flags().Lookup("addr") == nil {
		return nil
	}

	_, err := os.Stat(from.profile)
	hasProfile := err == nil
	if env.isSet("addr", "tls", "pin", "known-nodes") {
		if hasProfile && env.ConfigFile == "" && !env.isSet("tls", "pin") {
			env.loginHint = "your default credentials are not used with --addr; if the node " +
				"belongs to your default cluster, add: --config " + display.ShellQuote(from.profile)
		}
		return nil
	}

	if hasProfile {
		return env.useProfile(cmd, from.profile)
	}

	node, err := service.ReadNode(from.runtimeDir)
	if errors.Is(err, fs.ErrNotExist) {
		if _, err := os.Stat(from.serviceConfig); err == nil {
			env.connectHint = "the kvd service on this machine is stopped or still starting; " +
				"see: systemctl status kvd. To use a cluster on other machines, run: " +
				"kvd setup client FILE"
		}
		return nil
	}

	if err == nil {
		err = env.UseNode(node, from.runtimeDir)
	}

	if errors.Is(err, fs.ErrPermission) && os.Geteuid() != 0 {
		// The built-in defaults still work with a node that is open to local users.
		env.connectHint = "only root and the service user can use the credentials of the kvd " +
			"service on this machine; run the command with sudo, or install your own " +
			"credentials with: kvd setup client FILE"
		env.loginHint = env.connectHint
	} else if err != nil { // the command may need no node, or no credentials
		fmt.Fprintf(env.Stderr, "kvd: warning: %v; the default address is %s\n", err, DefaultListen)
	}
	return nil
}

// HasDefaultNode reports whether a profile or the packaged service may direct commands without
// --addr to another address than DefaultListen.
func HasDefaultNode() bool {
	from := machineDefaults()
	_, profileErr := os.Stat(from.profile)
	_, serviceErr := service.ReadNode(from.runtimeDir)
	return profileErr == nil || serviceErr == nil
}

// ReadProfile returns the settings in the profile at path.
func ReadProfile(path string) (map[string]string, error) {
	values, err := readConfig(path, profileSettings)
	if err != nil {
		return nil, &UsageError{Err: err, Hint: "correct or delete the file"}
	}
	return values, nil
}

// useProfile applies the profile at path to the settings that the user has not given.
func (env *Env) useProfile(cmd *cobra.Command, path string) error {
	values, err := ReadProfile(path)
	if err != nil {
		return err
	}

	if env.hasCredentials() {
		delete(values, "cert")
		delete(values, "token-file")
	}

	for name := range values {
		if f := cmd.Flags().Lookup(name); f != nil && !env.isSet(name) {
			env.Origins[name], err = Resolve(f, values, path)
			if err != nil {
				return &UsageError{Err: err}
			}
		}
	}

	if cmd.CommandPath() == "kvd status" { // it reports on a single node
		env.Client.Addr = env.Client.Addrs()[0]
	}

	env.connectHint = "are the nodes running, and is their UDP port open? The addresses are " +
		"from " + path
	return nil
}

// UseNode makes env connect to the packaged service, which has published node in runtimeDir. Unless
// the user has chosen other credentials, env authenticates as an administrator: with the
// certificate of a member, or with the operator token of a standalone node. If these are
// unreadable, UseNode fails and changes nothing.
func (env *Env) UseNode(node service.Node, runtimeDir string) error {
	s := env.Client
	s.Addr = node.Addr
	// The service chooses the paths, so root must not read more than the service user can.
	err := service.AsOwner(runtimeDir, func() (err error) {
		switch {
		case node.IsMember() && env.hasCredentials():
			s.TLS = node.TLS
			_, err = os.Stat(node.TLS)
		case node.IsMember():
			s.TLS = node.TLS
			s.Name = node.ID
			_, err = netquic.LoadClient(s.TLS, s.Name)
		case env.hasCredentials():
			s.pin = node.Pin
		default:
			s.pin = node.Pin
			s.operatorToken, err = netquic.ReadToken(server.OperatorTokenPath(node.Data))
			if errors.Is(err, fs.ErrNotExist) {
				return nil // the node could not create it, for example on a full disk
			}
		}

		return err
	})

	if err != nil {
		return fmt.Errorf("read the credentials of the kvd service: %w", err)
	}

	env.Client = s
	env.connectHint = "the kvd service on this machine does not respond; see: systemctl status kvd"
	return nil
}

// defaultsHint returns the hint for a failure that the choice of the default node explains.
func (env *Env) defaultsHint(err error) string {
	_, isUnknown := errors.AsType[*netquic.UnknownServerError](err)
	_, isOtherKey := errors.AsType[*netquic.PinMismatchError](err)
	switch {
	case errors.Is(err, netquic.ErrRefused):
		return env.connectHint
	case env.hasCredentials():
		// The user has chosen credentials, so the advice on how to obtain some does not apply.
	case isUnknown, isOtherKey, errors.Is(err, netquic.ErrCertRefused),
		errors.Is(err, client.ErrUnauthenticated):
		return env.loginHint
	}
	return ""
}
