// Package placement chooses the disks of an extent group and computes how much more space can
// be provisioned. It is pure and deterministic: it uses no clock, randomness or I/O. DESIGN.md has
// the rules and formulas.
package placement
