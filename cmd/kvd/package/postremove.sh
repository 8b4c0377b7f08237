#!/bin/sh
# Data in /var/lib/kvd is never deleted. A purge removes the user kvd only if there is no data.
set -e
[ ! -d /run/systemd/system ] || systemctl daemon-reload || true
if [ "$1" = purge ]; then
	! command -v deb-systemd-helper >/dev/null || deb-systemd-helper purge kvd.service >/dev/null || true
	rm -f /etc/kvd/kvd.toml
	[ -s /etc/kvd/kvd.env ] || [ -L /etc/kvd/kvd.env ] || rm -f /etc/kvd/kvd.env
	rmdir /etc/kvd /var/lib/kvd/backups 2>/dev/null || true
	if [ ! -e /var/lib/kvd ] || rmdir /var/lib/kvd 2>/dev/null; then
		! id kvd >/dev/null 2>&1 || userdel kvd || true
	fi
fi
