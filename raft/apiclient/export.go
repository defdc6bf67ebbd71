package apiclient

import (
	"encoding/base64"
	"fmt"
	"net"
	"net/url"
	"strings"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ExportPath returns the path of an attachment's NBD URIs. It contains the secret token.
func ExportPath(r *metapb.AttachResponse) string {
	return "/" + r.GetVolume().GetId() + "/" + base64.RawURLEncoding.EncodeToString(r.GetAttachment().GetToken())
}

// SocketURI returns the NBD URI of an attachment on the UNIX socket of a server.
func SocketURI(r *metapb.AttachResponse, e *metapb.Endpoint) string {
	return "nbd+unix://" + ExportPath(r) + "?" + url.Values{"socket": {e.GetNbdSocket()}}.Encode()
}

// NBDAccess says how an NBD client secures its TCP connections. The zero value is plain.
type NBDAccess struct {
	TLS bool
	Dir string // the absolute path of the credentials; "": the client finds its own
}

// URI returns the NBD URI of an attachment on the TCP port of a server.
func (a NBDAccess) URI(r *metapb.AttachResponse, e *metapb.Endpoint) string {
	u := url.URL{Scheme: "nbd", Host: e.GetNbdAddress(), Path: ExportPath(r)}
	if a.TLS {
		u.Scheme = "nbds"
	}
	if a.Dir != "" { // libnbd does not read a plus sign as a space
		u.RawQuery = "tls-certificates=" + strings.NewReplacer("+", "%20", "%2F", "/").Replace(url.QueryEscape(a.Dir))
	}
	return u.String()
}

// QEMUOptions replace an nbds URI, which qemu does not accept.
type QEMUOptions struct {
	Object string `json:"object"` // for --object
	Image  string `json:"image"`  // for --image-opts or -drive
}

// QEMU returns the options that match URI, or nil if it names no credentials.
func (a NBDAccess) QEMU(r *metapb.AttachResponse, e *metapb.Endpoint) *QEMUOptions {
	host, port, err := net.SplitHostPort(e.GetNbdAddress())
	if err != nil || a.Dir == "" {
		return nil
	}
	id := fmt.Sprintf("gabion-%.8s", r.GetVolume().GetId()) // a machine may have several volumes
	return &QEMUOptions{
		Object: fmt.Sprintf("tls-creds-x509,id=%s,endpoint=client,dir=%s", id, strings.ReplaceAll(a.Dir, ",", ",,")),
		Image:  fmt.Sprintf("driver=nbd,server.type=inet,server.host=%s,server.port=%s,export=%s,tls-creds=%s", host, port, ExportPath(r)[1:], id),
	}
}

// CommandLine returns the options as shell words for qemu-img and qemu-io.
func (o *QEMUOptions) CommandLine() string {
	return "--object " + text.ShellWord(o.Object) + " --image-opts " + text.ShellWord(o.Image)
}
