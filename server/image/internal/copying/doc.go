// Package copying gives an image the content of another: clones and snapshots, reverts, and fills.
// CLONES.md and COPIES.md in package image have the design.
package copying
