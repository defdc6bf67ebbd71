// Package snapshot connects images to the chains of package chain. A Logged is the content of a
// snapshot that is a layer. A SourceImage is that of a plain image, which may be a chain's base. A
// History is one chain with its base. SNAPSHOTS.md in package image has the design.
package snapshot
