// Package pki implements the cluster's certificates, keys, credentials files and join tokens with
// the standard library. It has no state. internal/security/trust/DESIGN.md describes the formats.
package pki
