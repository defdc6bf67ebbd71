// Package process holds what the programs in the gabion binary share: common options, usage errors,
// readiness, rack discovery, and retries and watches of the metadata service.
package process
