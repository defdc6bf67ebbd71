package podnet_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"

	"golang.org/x/net/dns/dnsmessage"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

// dnsIP is the kubelets' clusterDNS.
const dnsIP = "10.96.0.10"

func (c *cluster) ip(command string) {
	c.Helper()
	if out, err := exec.Command("ip", strings.Fields(command)...).CombinedOutput(); err != nil {
		c.Fatalf("ip %s: %v: %s", command, err, out)
	}
}

// makeNetwork makes the test's network namespace the router between the nodes' pod subnets.
func (c *cluster) makeNetwork() {
	c.ip("link set lo up")
	c.ip("address add " + lab.ServiceIP + "/32 dev lo")
	c.ip("address add " + dnsIP + "/32 dev lo")
	c.ip("link add nodes address 02:00:00:00:00:01 up type bridge") // otherwise a port lends its address
	c.ip("address add 10.77.0.1/24 dev nodes")
	c.check(os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("1"), 0))
}

// serveAPI replaces kube-proxy: it forwards connections to the API server.
func (c *cluster) serveAPI() {
	l, err := net.Listen("tcp", net.JoinHostPort(lab.ServiceIP, "443"))
	c.check(err)
	c.Cleanup(func() { l.Close() })
	forward := func(from net.Conn) {
		defer from.Close()
		to, err := net.Dial("tcp", fmt.Sprintf("127.0.0.1:%d", c.lab.Port))
		if err != nil {
			return
		}
		defer to.Close()
		go func() { io.Copy(to, from); to.Close() }()
		io.Copy(from, to)
	}
	go func() {
		for {
			from, err := l.Accept()
			if err != nil {
				return
			}
			go forward(from)
		}
	}()
}

// serveDNS replaces CoreDNS for the pods of headless Services. It has no cache.
func (c *cluster) serveDNS() {
	conn, err := net.ListenPacket("udp", net.JoinHostPort(dnsIP, "53"))
	c.check(err)
	c.Cleanup(func() { conn.Close() })
	ctx := c.Context()
	go func() {
		for {
			packet := make([]byte, 1500)
			n, from, err := conn.ReadFrom(packet)
			if err != nil {
				return
			}
			go func() {
				var query dnsmessage.Message
				if query.Unpack(packet[:n]) != nil || len(query.Questions) != 1 {
					return
				}
				if reply, err := c.answer(ctx, query.ID, query.Questions[0]).Pack(); err == nil {
					conn.WriteTo(reply, from)
				}
			}()
		}
	}()
}

// answer resolves HOSTNAME.SERVICE.NAMESPACE.svc.cluster.local from the EndpointSlices.
func (c *cluster) answer(ctx context.Context, id uint16, q dnsmessage.Question) *dnsmessage.Message {
	reply := &dnsmessage.Message{
		Header:    dnsmessage.Header{ID: id, Response: true, Authoritative: true, RecursionAvailable: true, RCode: dnsmessage.RCodeNameError},
		Questions: []dnsmessage.Question{q},
	}
	name, ours := strings.CutSuffix(q.Name.String(), ".svc.cluster.local.")
	labels := strings.Split(name, ".")
	if !ours || len(labels) != 3 {
		return reply
	}
	list, err := c.lab.Client.DiscoveryV1().EndpointSlices(labels[2]).List(ctx, metav1.ListOptions{LabelSelector: discoveryv1.LabelServiceName + "=" + labels[1]})
	if err != nil {
		reply.RCode = dnsmessage.RCodeServerFailure
		return reply
	}
	for _, slice := range list.Items {
		for _, e := range slice.Endpoints {
			if e.Hostname == nil || *e.Hostname != labels[0] || e.Conditions.Ready != nil && !*e.Conditions.Ready {
				continue
			}
			reply.RCode = dnsmessage.RCodeSuccess
			if q.Type == dnsmessage.TypeA {
				reply.Answers = append(reply.Answers, dnsmessage.Resource{
					Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class},
					Body:   &dnsmessage.AResource{A: netip.MustParseAddr(e.Addresses[0]).As4()},
				})
			}
		}
	}
	return reply
}
