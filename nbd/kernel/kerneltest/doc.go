// Package kerneltest provides in-memory fakes for testing nbd/kernel and its users: a Kernel with
// the behaviour measured on Linux 6.1 and 6.12, NBD servers, and a metadata service.
//
// It reproduces the real driver's pitfalls. Surplus sockets are closed silently. A request on a
// dead socket waits for its timer, and without a request timeout for a new socket too. A device
// disconnected while in use remains as a zombie. One hung call blocks all others. A resize waits for
// requests in flight. The driver notices a closed socket slightly later than sock_diag does.
//
// It uses package time, so it works in synctest bubbles. Fake.Close stops all goroutines.
package kerneltest
