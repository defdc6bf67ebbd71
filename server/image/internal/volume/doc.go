// Package volume is what does not depend on how an image stores its blocks. An Entry is what the
// disk knows of an image even while that is closed. A Handle is an open image: its gate, its space
// credit, its description and its layout record.
package volume
