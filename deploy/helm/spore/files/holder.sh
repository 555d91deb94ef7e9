#!/bin/sh
# Starts a holder. On its first start, it joins with the token in TOKEN_FILE, or creates the cluster.
set -eu

# A first holder that has lost its volume finds a token, and so does not create a second cluster.
if [ ! -f "$SPORE_DIR/identity/node.pem" ] && [ "${SPORE_NODE##*-}" = 0 ] && [ ! -s "$TOKEN_FILE" ]; then
    spore init --node "$SPORE_NODE" --cluster "$CLUSTER" --address "$ADDRESS"
fi
trap 'exit 143' TERM # PID 1 ignores signals without a handler
until [ -f "$SPORE_DIR/identity/node.pem" ]; do
    [ -s "$TOKEN_FILE" ] || echo "waiting for a join token; see \`helm get notes\`" >&2
    until [ -s "$TOKEN_FILE" ]; do sleep 1; done
    # An issuer refuses an address that fails ten times in a minute.
    spore join - --node "$SPORE_NODE" --address "$ADDRESS" <"$TOKEN_FILE" || sleep 10
done
# The kubelet may have opened the volume's files to the group (fsGroup), and the agent refuses keys that are not private.
chmod -R go= "$SPORE_DIR/identity"
exec spore agent
