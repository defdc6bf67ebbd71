// Package pki implements the cluster's certificates, keys, credentials files and join tokens with
// the standard library. It has no state. cmd/internal/trust/DESIGN.md describes the formats.
package pki
