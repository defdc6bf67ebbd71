// Package relay lets any server of a cluster accept a session for any volume. If another server is
// the primary, the relay connects to it as an NBD client and forwards requests and replies. See
// "Relay" in nbd/RELAY.md.
package relay
