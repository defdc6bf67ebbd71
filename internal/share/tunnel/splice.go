package tunnel

import (
	"io"
	"net"

	"github.com/gabion-storage/gabion/server/socket"
)

// bufferSize is what a socket.TLSConn transfers in one system call.
const bufferSize = 128 << 10

// splice copies in both directions until one ends, and closes both connections.
func splice(a, b net.Conn) {
	done := make(chan struct{})
	forward := func(to, from net.Conn) {
		_ = transfer(to, from) // the kernel's NFS client reconnects whatever the cause
		_, _ = a.Close(), b.Close()
	}
	go func() { defer close(done); forward(a, b) }()
	forward(b, a)
	<-done
}

func transfer(to, from net.Conn) (err error) {
	_, encrypts := to.(*socket.TLSConn)
	_, decrypts := from.(*socket.TLSConn)
	if encrypts || decrypts { // the wrappers keep a TCP connection from using its own, smaller buffer
		_, err = io.CopyBuffer(struct{ io.Writer }{to}, struct{ io.Reader }{from}, make([]byte, bufferSize))
	} else {
		_, err = io.Copy(to, from) // within the kernel
	}
	return err
}
