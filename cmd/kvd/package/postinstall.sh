#!/bin/sh
# dpkg, rpm, apk and pacman run this script after an installation or an upgrade.
set -e
if ! id kvd >/dev/null 2>&1; then
	if command -v useradd >/dev/null; then
		useradd --system --user-group --home-dir /var/lib/kvd --shell /usr/sbin/nologin kvd
	else # busybox
		addgroup -S kvd
		adduser -S -D -H -h /var/lib/kvd -s /sbin/nologin -G kvd kvd
	fi
fi
install -d -o kvd -g kvd -m 750 /var/lib/kvd

config=/etc/kvd/kvd.toml template=/usr/share/kvd/kvd.toml
if [ ! -e $config ] && [ ! -L $config ]; then
	[ -d /etc/kvd ] || install -d -m 755 /etc/kvd
	install -m 644 $template $config
fi
# Credentials go into this file. An editor keeps its mode, and systemd reads it as root.
environment=/etc/kvd/kvd.env
[ -e $environment ] || [ -L $environment ] || install -m 600 /dev/null $environment
# Only a new installation restricts backups, because an existing one may write them anywhere. For an
# upgrade, rpm passes a count above 1, and the others pass the old version as a second argument.
case "$1:$2" in
[2-9]: | abort-*) ;;
*:)
	if [ "$(cat $config)" = "$(cat $template)" ]; then
		# The service user controls the parent directory, so root must not follow a symbolic link.
		! mkdir -m 750 /var/lib/kvd/backups 2>/dev/null || chown -h kvd:kvd /var/lib/kvd/backups
		cat >>$config <<-END

			# Clients can request backups and checkpoints only to these comma-separated locations
			# (docs/backup.md). Add object stores in the form s3://BUCKET/PREFIX. The backup of a
			# cluster needs an object store, or a directory that all machines share.
			backup-allow = "/var/lib/kvd/backups"

		END
	fi
	;;
esac

if [ -d /run/systemd/system ]; then
	# Apply all sysctl files, so that overrides keep their effect. This may fail in a container.
	/usr/lib/systemd/systemd-sysctl --prefix=net/core/rmem_max --prefix=net/core/wmem_max || true
	systemctl daemon-reload || true
	# A node may wait indefinitely for its cluster. After the timeout, it keeps starting in the
	# background.
	timeout 120 systemctl try-restart kvd || true # systemctl status shows the cause
	systemctl --no-block try-restart 'kvd-mirror@*' || true
elif [ -d /run/openrc ]; then
	rc-service --ifstarted kvd restart || true
fi
# Follow Debian policy: start the service now and at boot, unless the administrator disabled it.
if [ "$1" = configure ] && command -v deb-systemd-helper >/dev/null; then
	deb-systemd-helper unmask kvd.service >/dev/null || true
	if deb-systemd-helper --quiet was-enabled kvd.service; then
		deb-systemd-helper enable kvd.service >/dev/null || true
	fi
	[ ! -d /run/systemd/system ] || timeout 120 deb-systemd-invoke start kvd.service || true
fi
