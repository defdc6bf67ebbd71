// Package sums is an image's head.sum, and the cache of a disk's pages of checksums. CHECKSUMS.md
// in package image has the format and the crash argument.
package sums
