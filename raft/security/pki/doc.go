// Package pki implements the cluster's certificates, keys, credentials files and join tokens with
// the standard library. It has no state. raft/security/trust/DESIGN.md describes the formats.
package pki
