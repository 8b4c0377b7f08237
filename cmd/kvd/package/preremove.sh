#!/bin/sh
# Stops the service before the package is removed. dpkg passes "remove", and the service stays
# enabled until a purge. rpm passes 0, or 1 for an upgrade. apk and pacman pass no action.
set -e
case "$1" in
*upgrade | 1) exit 0 ;;
remove) off=stop ;;
*) off="disable --now" ;;
esac
if [ -d /run/systemd/system ]; then
	systemctl stop 'kvd-mirror@*' || true
	systemctl $off kvd || true
elif [ -d /run/openrc ]; then
	rc-service --ifstarted kvd stop || true
	rc-update --quiet --all delete kvd || true
fi
