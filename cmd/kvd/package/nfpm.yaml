name: kvd
arch: ${ARCH}
version: ${VERSION}
section: database
maintainer: kvd <kvd@localhost>
description: |
  Distributed key-value store
  kvd is a Dynamo-style key-value store for small values. It runs as a
  standalone node or as a cluster, with a consistency level for each request.
license: Apache-2.0
depends: [ca-certificates] # for object stores over HTTPS
contents:
  - {src: "${OUT}/kvd", dst: /usr/bin/kvd, expand: true}
  - {src: "${OUT}/kvbench", dst: /usr/bin/kvbench, expand: true}
  - {src: "${OUT}/kvd.service", expand: true, dst: /usr/lib/systemd/system/kvd.service}
  - {src: "${OUT}/kvd-mirror@.service", expand: true, dst: /usr/lib/systemd/system/kvd-mirror@.service}
  # postinstall.sh and "kvd setup" edit /etc/kvd/kvd.toml. dpkg would interrupt upgrades with a
  # question about an edited conffile, so on Debian postinstall.sh creates it from this template.
  - {src: "${OUT}/kvd.toml", dst: /usr/share/kvd/kvd.toml, expand: true}
  - {src: "${OUT}/kvd.toml", dst: /etc/kvd/kvd.toml, expand: true, type: config|noreplace, packager: rpm}
  - {src: "${OUT}/kvd.toml", dst: /etc/kvd/kvd.toml, expand: true, type: config|noreplace, packager: apk}
  - {src: "${OUT}/kvd.toml", dst: /etc/kvd/kvd.toml, expand: true, type: config|noreplace, packager: archlinux}
  # The low number lets the administrator's own sysctl files override this one.
  - {src: "${OUT}/sysctl.conf", dst: /usr/lib/sysctl.d/30-kvd.conf, expand: true}
  - {src: "${OUT}/man/*.1.gz", dst: /usr/share/man/man1/, expand: true}
  - {src: "${OUT}/completion/kvd.bash", dst: /usr/share/bash-completion/completions/kvd, expand: true}
  - {src: "${OUT}/completion/kvd.zsh", dst: "${ZSH}/_kvd", expand: true}
  - {src: "${OUT}/completion/kvd.fish", dst: /usr/share/fish/vendor_completions.d/kvd.fish, expand: true}
  - {src: "${OUT}/alerts.yml", dst: /usr/share/kvd/alerts.yml, expand: true}
  - {src: "${OUT}/grafana.json", dst: /usr/share/kvd/grafana.json, expand: true}
  - {src: "${OUT}/LICENSE", dst: /usr/share/doc/kvd/copyright, expand: true}
  - {src: "${OUT}/manual/*.md", dst: /usr/share/doc/kvd/, expand: true}
  - {src: "${OUT}/manual/docs", dst: /usr/share/doc/kvd/docs, expand: true, type: tree}
  - {src: "${OUT}/manual/cmd", dst: /usr/share/doc/kvd/cmd, expand: true, type: tree}
  - {src: kvd.openrc, dst: /etc/init.d/kvd, file_info: {mode: 0755}, packager: apk}
scripts:
  postinstall: postinstall.sh
  preremove: preremove.sh
  postremove: postremove.sh
# deb and rpm run postinstall after an upgrade as well; apk and pacman need a separate hook.
apk: {scripts: {postupgrade: postinstall.sh}}
archlinux: {scripts: {postupgrade: postinstall.sh}}
