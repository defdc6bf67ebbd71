// Package kubelet registers the driver with the local kubelet, which discovers drivers through
// sockets in its plugins_registry directory. It replaces the node-driver-registrar sidecar.
//
// Its only goroutines are those of Serve's gRPC server. Stop waits for them.
package kubelet
