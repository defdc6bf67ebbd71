// Package datafile is an image's head.img. It aligns direct I/O, finds data and holes, and divides
// the calls that block the whole file into steps. It knows nothing of dirty bits or checksums.
package datafile
