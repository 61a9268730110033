#!/bin/sh
# Lets a blank node pull its first images from the mirrors of other nodes, also while all registries are down. Run it as
# root, before the kubelet starts. Read docs/how-to/autoscaled-clusters.md first.
#
# TOKEN         the output of `rykte token`
# CA            the output of `rykte token --ca`
# REGISTRIES    the registries of the node's first images, separated by spaces
# MIRRORS       the URLs of mirrors whose addresses don't change, separated by spaces
# CERTS_DIR     containerd's `config_path`, if it is not the usual directory
set -eu
: "${TOKEN:?is empty}" "${REGISTRIES:?is empty}" "${MIRRORS:?is empty}" "${CERTS_DIR:=/etc/containerd/certs.d}"

# The node's own mirror later writes its certificates into the same file, which outlasts Rykte.
ca_file=$CERTS_DIR/rykte-ca.pem

# After a reboot, the node has the images that it needs to start its own mirror. So existing files stay.
new_registries=
for registry in $REGISTRIES _default; do
  [ -e "$CERTS_DIR/$registry/hosts.toml" ] || new_registries="$new_registries $registry"
done
[ -z "$new_registries" ] && [ -s "$ca_file" ] && exit 0

# Prints the certificates in CA as PEM. A secret store or a template may have dropped, escaped or indented its lines.
certificates() {
  printf %s "${CA:-}" | sed 's/\\\{1,\}[nr]//g' | tr -cd 'A-Za-z0-9+/=-' |
    grep -o 'BEGINCERTIFICATE-----[^-]*-----END' | cut -d - -f 6 |
    while read -r base64; do
      echo "$base64" | openssl base64 -d -A | openssl x509 -inform DER
    done
}

# containerd fails all pulls of a hosts.toml whose `ca` is missing or invalid. So the file is checked and on the disk
# before any hosts.toml names it. A bad CA is no error, since that could stop the boot.
new_ca_file=$CERTS_DIR/.rykte-ca.pem.rykte-tmp
mkdir -p "$CERTS_DIR"
if ! certificates >"$new_ca_file" || ! openssl verify -check_ss_sig -CAfile "$new_ca_file" "$new_ca_file" >/dev/null; then
  rm -f "$new_ca_file"
  echo "CA is not the output of 'rykte token --ca', or openssl is missing, so this node will use its registries" >&2
  exit 0
fi
chmod 644 "$new_ca_file"
sync "$new_ca_file"
mv "$new_ca_file" "$ca_file"
sync "$CERTS_DIR"

# usage: entry URL DIAL_TIMEOUT
entry() { printf "[host.'%s']\ncapabilities = ['pull', 'resolve']\ndial_timeout = '%s'\n" "$1" "$2"; }

# The node's own mirror later recognizes these entries by their token, and replaces them.
# usage: mirrors PATH
mirrors() {
  for mirror in $MIRRORS; do
    entry "https://${mirror#*://}$1" 1s
    echo "skip_verify = false"
    echo "ca = '../rykte-ca.pem'"
    echo "header = {Authorization = 'Bearer $TOKEN'}"
  done
}

for registry in $new_registries; do
  file=$CERTS_DIR/$registry/hosts.toml
  mkdir -p "${file%/*}"
  install -m 640 /dev/null "$file"
  mirrors "" >"$file"
  [ "$registry" = _default ] && continue

  # containerd comes to /last/v2 only if the registry has failed, and the pull then works at its first attempt. Keep
  # this order, or the mirrors would take each request for a failure.
  [ "$registry" = docker.io ] && registry=registry-1.docker.io
  entry "https://$registry" 7s >>"$file"
  mirrors /last/v2 >>"$file"
done
