// Package chaos is a mixed test on real processes. It uses a cluster with TLS as its users and its
// operator would, breaks one server or disk at a time, and compares every read with an exact model.
// See "The chaos test" in test/README.md.
package chaos
