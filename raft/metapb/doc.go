// Package metapb defines the wire format of the metadata service: its objects, Raft commands and
// gRPC API. It also holds the volume policy table (policy.go) and the mapping between sentinel
// errors and gRPC codes (errors.go).
package metapb
