#!/usr/bin/env bash
# Installs the Debian packages that the tests need and this machine lacks: those in the arguments, or else all of them.
# None of their services is started, now or at the next boot, because the tests run their own servers. Without root or
# Debian, this script prints the command to run instead.
set -euo pipefail

PATH=$PATH:/usr/sbin
requested=" $* " missing=()
needs() {  # PACKAGE COMMAND...: it is missing unless the command succeeds
  [[ $requested == "  " || $requested == *" $1 "* ]] || return 0
  "${@:2}" >/dev/null 2>&1 || missing+=("$1")
}
needs redis-server command -v redis-server
needs postgresql eval 'command -v postgres || compgen -G "/usr/lib/postgresql/*/bin/postgres"'
needs mariadb-server command -v mariadbd
needs rabbitmq-server command -v rabbitmq-server
needs pgbouncer command -v pgbouncer
needs nginx command -v nginx
needs chromium-headless-shell command -v chromium-headless-shell
needs prometheus command -v promtool
needs libmariadb-dev pkg-config --exists libmariadb  # this and the next three compile mysqlclient
needs pkg-config command -v pkg-config
needs gcc command -v gcc
needs libc6-dev test -e /usr/include/stdio.h
needs lua5.1 command -v luac5.1
needs tini command -v tini
needs curl command -v curl
needs openssl command -v openssl
((${#missing[@]})) || exit 0

if [[ $(id -u) != 0 ]] || ! command -v apt-get >/dev/null; then
  echo "Some tests will not run, for want of ${missing[*]}. On Debian this installs them: sudo $(realpath "$0")"
  echo "Without root or Debian, environment.yml has the servers from conda-forge (see docs/development/tests.md)."
  exit 0
fi

# Debian asks this program before it starts a service. Replace it with one that refuses, until this script exits.
policy=/usr/sbin/policy-rc.d
exec 9>/run/lock/taskmq-tests
flock 9  # a concurrent run would mistake this run's policy for the machine's
[[ ! -e $policy ]] || mv "$policy" "$policy.own"
trap 'rm "$policy"; [[ ! -e $policy.own ]] || mv "$policy.own" "$policy"' EXIT
install -m 755 /dev/stdin "$policy" <<<$'#!/bin/sh\nexit 101'

export DEBIAN_FRONTEND=noninteractive
if apt-get update -q; apt-get install -q -y --no-install-recommends "${missing[@]}"; then
  for service in redis-server postgresql mariadb rabbitmq-server pgbouncer nginx prometheus; do
    [[ " ${missing[*]}" != *" $service"* ]] || update-rc.d "$service" disable
  done
else
  echo "Some tests will not run: apt-get could not install ${missing[*]}"
fi
