package daemon

import (
	"errors"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"

	"github.com/coreos/go-systemd/v22/daemon"

	"kvd/cmd/kvd/internal/service"
)

// The packaged service is the node that the kvd package installs and that systemd or OpenRC runs;
// see package service.

// isService reports whether this process is the packaged service.
func isService() bool { return os.Getenv("RUNTIME_DIRECTORY") == service.RuntimeDir }

// publish tells the commands on this machine how to reach the packaged service.
func (n *servedNode) publish() {
	if !isService() {
		return
	}

	s := n.daemon.s
	node := service.Node{Addr: localAddress(n.addr), Pin: n.pin.String()}
	var dataErr, tlsErr error
	node.Data, dataErr = filepath.Abs(s.Dir)
	if n.cluster != nil {
		node.ID = s.ID
		node.TLS, tlsErr = filepath.Abs(s.TLSDir)
	}

	err := errors.Join(dataErr, tlsErr)
	if err == nil {
		err = node.Publish(service.RuntimeDir)
	}
	if err != nil {
		n.daemon.log.Warn("cannot publish the node's address; commands on this machine need --addr",
			"error", err)
	}
}

// withdraw undoes publish. systemd removes the runtime directory itself, but OpenRC does not.
func withdraw() error {
	if !isService() {
		return nil
	}
	return service.Withdraw(service.RuntimeDir)
}

// localAddress returns the address at which this machine reaches the listener bound to addr.
func localAddress(addr string) string {
	if at, err := netip.ParseAddrPort(addr); err == nil && at.Addr().IsUnspecified() {
		return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), at.Port()).String()
	}
	return addr
}

// notifyReady tells systemd that the node has recovered its data and serves requests, which is when
// "systemctl start" returns. It does nothing unless the unit has Type=notify.
func notifyReady(log *slog.Logger) {
	if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
		log.Warn("cannot notify systemd that the node is ready", "error", err)
	}
}
