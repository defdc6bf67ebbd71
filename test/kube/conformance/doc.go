// Package conformance runs Kubernetes' external storage suite against the driver. See ../README.md.
package conformance
