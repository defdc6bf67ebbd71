// Package vm runs nodes of Kubernetes in virtual machines: a Debian kernel with its own nbd driver,
// containerd, runc and a kubelet, on an emulated processor or on User-mode Linux.
//
// An emulated guest reaches this machine's loopback listeners at 10.0.2.2, and this machine's
// other addresses directly. Its containers have the network of the guest, and the guest's root file
// system in place of an image.
package vm
