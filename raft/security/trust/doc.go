// Package trust holds a server's keys, certificates and TLS mode, and decides whom its ports admit.
// See DESIGN.md.
package trust
