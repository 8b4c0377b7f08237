package daemon

import (
	"log/slog"

	"github.com/coreos/go-systemd/v22/daemon"
)

// notifyReady tells systemd that the node has recovered its data and serves requests, which is when
// "systemctl start" returns. It does nothing unless the unit has Type=notify.
func notifyReady(log *slog.Logger) {
	if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
		log.Warn("cannot notify systemd that the node is ready", "error", err)
	}
}
