// Package rescue reads volumes from the disks of a cluster that has no metadata service. It never
// writes to a disk. DESIGN.md says how it chooses among replicas, and what it can prove.
package rescue
