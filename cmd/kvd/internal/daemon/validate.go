package daemon

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/platform"
	"kvd/cmd/kvd/internal/service"
	"kvd/lsm/tier/tierurl"
	"kvd/netquic"
)

// ConfiguresNode reports whether values has a setting that only a node uses. Throughout this file,
// values maps the names of settings to their values.
func ConfiguresNode(values map[string]string) bool {
	env := cli.NewEnv(io.Discard, io.Discard)
	node := Command(env)
	client := &cobra.Command{}
	env.AddClientFlags(client)
	for name := range values {
		if node.Flags().Lookup(name) != nil && client.Flags().Lookup(name) == nil {
			return true
		}
	}
	return false
}

// CheckService is CheckSettings for the packaged service: it applies the service's environment file
// to the values of a configuration file, and has the permissions of the service user.
func CheckService(values map[string]string) error {
	variables, err := service.ReadEnvironment(service.EnvironmentFile)
	if err != nil {
		return err
	}

	merged := maps.Clone(values)
	for _, name := range cli.SettingNames(Command(cli.NewEnv(io.Discard, io.Discard))) {
		if value := variables[cli.EnvironmentName(name)]; value != "" {
			merged[name] = value
		}
	}

	return service.AsOwner(service.StateDir, func() error {
		s, err := checkSettings(merged)
		if err != nil {
			return err
		}
		if node, err := service.ReadNode(service.RuntimeDir); err == nil {
			return s.checkRunning(node)
		}
		return nil
	})
}

// CheckSettings returns the error with which "kvd serve" would refuse the settings in values. It
// changes nothing and does not open the database, so the node may be running. It cannot detect a
// port that is in use, or a conflict with the stored data or the cluster.
func CheckSettings(values map[string]string) error {
	_, err := checkSettings(values)
	return err
}

func checkSettings(values map[string]string) (*serveSettings, error) {
	cmd, s := newCommand(cli.NewEnv(io.Discard, io.Discard))
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if err := setFlag(cmd, cmd.Flags().Lookup(name), values[name]); err != nil {
			return nil, fmt.Errorf("%s = %q: %w", name, cli.ShownValue(name, values[name]), err)
		}
	}

	if _, err := parseLevel(s.logLevel); err != nil {
		return nil, err
	}

	if s.tier.URL != "off" {
		if err := tierurl.Check(s.tier.URL); err != nil {
			return nil, cli.Usagef("--tier: %v", err)
		}
	}

	// The remaining checks would take an inaccessible directory for a new standalone node.
	if err := checkWritable(s.Dir); err != nil {
		return nil, err
	}

	s.applyDefaults(func(name string) bool { _, isSet := values[name]; return !isSet })
	if _, err := s.checkAll(); err != nil {
		return nil, err
	}
	return s, errors.Join(s.checkCertificate(), s.checkHosts())
}

// setFlag sets a flag of cmd. f is nil for the settings of clients.
func setFlag(cmd *cobra.Command, f *pflag.Flag, value string) (err error) {
	if f == nil {
		return nil
	}
	if cli.NamesDirectory(cmd, f.Name) || cli.NamesFile(f.Name) {
		if value, err = cli.ExpandSetting(f.Name, value); err != nil {
			return err
		}
	}
	return f.Value.Set(value)
}

// checkWritable returns an error unless the process can write to the data directory or create it.
func checkWritable(dir string) error {
	for {
		_, err := os.Stat(dir)
		if parent := filepath.Dir(dir); errors.Is(err, fs.ErrNotExist) && parent != dir {
			dir = parent
			continue
		}
		if err == nil {
			err = platform.CheckWritable(dir)
		}
		if err != nil {
			return fmt.Errorf("data directory: the node cannot write to %s: %w", dir, err)
		}
		return nil
	}
}

// checkCertificate loads the node's certificate, if it has been issued.
func (s *serveSettings) checkCertificate() error {
	if s.ID == "" || s.TLSDir == "" {
		return nil
	}
	if _, err := os.Stat(filepath.Join(s.TLSDir, s.ID+".pem")); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	_, err := netquic.LoadClient(s.TLSDir, s.ID)
	return err
}

// checkHosts rejects a listen address whose IP address does not belong to this machine. It tests
// each IP address by binding a socket to it, on any free port, because the node may be running.
func (s *serveSettings) checkHosts() error {
	for _, listener := range [][2]string{{"listen", s.Listen}, {"admin", s.admin},
		{"http", s.http.addr}, {"redis", s.redis.addr}, {"memcached", s.memcached.addr}} {
		host, _, _ := net.SplitHostPort(listener[1])
		ip := net.ParseIP(host)
		if ip == nil {
			continue
		}
		probe, err := net.ListenUDP("udp", &net.UDPAddr{IP: ip})
		if errors.Is(err, syscall.EADDRNOTAVAIL) {
			return cli.Usagef("%s %q: this machine has no such address", listener[0], listener[1])
		}
		if err == nil {
			_ = probe.Close()
		}
	}

	return nil
}

// checkRunning rejects an ID that contradicts the data directory of the running node.
func (s *serveSettings) checkRunning(node service.Node) error {
	if filepath.Clean(s.Dir) == node.Data && node.IsMember() && s.ID != "" && s.ID != node.ID {
		return cli.Usagef("id %q: %s belongs to the node %s", s.ID, s.Dir, node.ID)
	}
	return nil
}
