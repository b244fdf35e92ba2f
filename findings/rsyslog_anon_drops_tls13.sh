#!/usr/bin/env bash
# rsyslog 8.2302.0 with GnuTLS 3.7.9 (Debian 12): a listener that does not check its clients (`AuthMode="anon"`) stops offering
# TLS 1.3, although it has a certificate. A client that requires TLS 1.3 cannot connect. Setting the priority string to GnuTLS's
# own default brings it back.
#
#     as configured: TLSv1.2
#     gnutlsPriorityString="NORMAL": TLSv1.3
#
# Needs Debian 12's apt, openssl and python3.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
apt-get download -qq rsyslog{,-gnutls}=8.2302.0-1+deb12u2 libgnutls30='3.7.9-*' libestr0 libfastjson4 2>/dev/null
for package in *.deb; do dpkg -x "$package" root; done
libraries=$(echo "$folder"/root/usr/lib/*-linux-gnu)
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=syslog -out cert.pem -keyout key.pem 2>/dev/null

version() {
    local port server
    port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
    cat >conf <<END
global(DefaultNetstreamDriverCAFile="$folder/cert.pem" DefaultNetstreamDriverCertFile="$folder/cert.pem"
       DefaultNetstreamDriverKeyFile="$folder/key.pem")
module(load="imtcp" StreamDriver.Name="gtls" StreamDriver.Mode="1" StreamDriver.AuthMode="anon" $1)
input(type="imtcp" address="127.0.0.1" port="$port")
*.* $folder/log
END
    LD_LIBRARY_PATH=$libraries root/usr/sbin/rsyslogd -n -iNONE -M "$libraries/rsyslog/" -f "$folder/conf" >/dev/null 2>&1 &
    server=$!
    sleep 2
    openssl s_client -brief -connect "127.0.0.1:$port" </dev/null 2>&1 | sed -n 's/^Protocol version: //p'
    kill $server
}
plain=$(version "") normal=$(version 'gnutlsPriorityString="NORMAL"')
echo "as configured: $plain"
echo "gnutlsPriorityString=\"NORMAL\": $normal"
[ "$plain $normal" = "TLSv1.2 TLSv1.3" ]
