#!/usr/bin/env bash
# unpack_slurm.sh FOLDER: Debian's Slurm and munge, with the libraries that this machine lacks. Installs nothing.
set -euo pipefail
[ -e "$1/unpacked" ] && exit
mkdir -p "$1" && cd "$1"
wanted=(slurmctld slurmd slurm-client slurm-wlm-basic-plugins munge)
download() {
    missing=$(apt-get install --simulate --no-install-recommends "${wanted[@]}" | awk '/^Inst/ {print $2}') &&
        apt-get -qq -o APT::Sandbox::User=root download "${wanted[@]}" $missing
}
download || { apt-get -qq update && download; }
for package in *.deb; do dpkg-deb --extract "$package" . && rm "$package"; done
touch unpacked
