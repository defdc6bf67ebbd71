// Package lab runs a small, real Kubernetes cluster: its control plane and the CSI sidecars run as
// processes on loopback, alongside Gabion's servers and driver. The tests are in the sibling
// packages.
package lab
