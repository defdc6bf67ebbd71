// Package plain is the content of an image that has its own files: its reads, and the one path that
// every change of its data takes. Snapshots and upkeep take part through the hooks of Register.
package plain
