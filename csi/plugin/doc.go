// Package plugin is `gabion csi` and `gabion attachd`. It assembles the CSI services and keeps the
// kernel devices of this machine connected.
package plugin
