package lab

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
	clientcmdapi "k8s.io/client-go/tools/clientcmd/api"
	"k8s.io/client-go/util/cert"

	"github.com/gabion-storage/gabion/internal/daemon"
)

// ControlPlane is etcd, the API server, the controllers and the scheduler, all on loopback.
type ControlPlane struct {
	Client      *kubernetes.Clientset // of an administrator
	Controllers *Process              // of Kubernetes
	Port        int                   // of the API server
	dir         string
	program     string
	gates       string // feature gates of Kubernetes' programs
	ports       []int
	processes   []*Process
}

// The static users of the API server. Tokens of a cluster that lives for minutes on loopback are no
// secrets.
const (
	adminToken      = "admin"
	controllerToken = "controller"
	schedulerToken  = "scheduler"
)

// NodeToken is the token of the kubelet of one of MaxNodes nodes.
func NodeToken(node string) string { return "kubelet-" + node }

// Kubelets are the nodes that a kubelet can run for.
var Kubelets = []string{"vm-a", "vm-b", "vm-c", "n1", "n2", "n3", "n4", "n5", "n6"}

// ServiceIP is where pods find the API server, at port 443, provided that traffic is forwarded to
// it.
const ServiceIP = "10.96.0.1"

// startControlPlane starts all programs and returns when pods can be created and are scheduled.
func startControlPlane(ctx context.Context, dir, programs string, o Options) (*ControlPlane, error) {
	c := &ControlPlane{dir: dir, program: filepath.Join(programs, "kube"), gates: o.FeatureGates}
	var err error
	if c.ports, err = daemon.FreePorts(5); err != nil {
		return nil, err
	}
	c.Port = c.ports[2]
	if err := c.writeFiles(); err != nil {
		return nil, err
	}
	c.run("etcd", c.etcd()...)
	c.run("apiserver", c.apiserver()...)
	c.Controllers = c.run("controller-manager", append(c.component("controller", c.ports[3]),
		"--use-service-account-credentials", "--service-account-private-key-file="+c.path("sa.key"), "--root-ca-file="+c.path("tls.crt"),
		"--node-monitor-period=1s", "--node-monitor-grace-period="+o.Grace.String())...)
	c.run("scheduler", c.component("scheduler", c.ports[4])...)
	if c.Client, err = kubernetes.NewForConfig(c.config(adminToken)); err != nil {
		return c, err
	}
	return c, c.waitReady(ctx)
}

func (c *ControlPlane) path(name string) string { return filepath.Join(c.dir, name) }

func (c *ControlPlane) run(name string, args ...string) *Process {
	p := newProcess(c.dir, name, append([]string{c.program, name}, args...)...)
	p.Start()
	c.processes = append(c.processes, p)
	return p
}

func (c *ControlPlane) etcd() []string {
	client, peer := fmt.Sprintf("http://127.0.0.1:%d", c.ports[0]), fmt.Sprintf("http://127.0.0.1:%d", c.ports[1])
	return []string{
		"--name=e", "--data-dir=" + c.path("etcd"), "--unsafe-no-fsync", "--log-level=warn",
		"--listen-client-urls=" + client, "--advertise-client-urls=" + client,
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer, "--initial-cluster=e=" + peer,
	}
}

func (c *ControlPlane) apiserver() []string {
	return []string{
		fmt.Sprintf("--etcd-servers=http://127.0.0.1:%d", c.ports[0]),
		"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", fmt.Sprintf("--secure-port=%d", c.Port),
		"--tls-cert-file=" + c.path("tls.crt"), "--tls-private-key-file=" + c.path("tls.key"),
		"--endpoint-reconciler-type=none", // a loopback address is no valid endpoint
		"--service-cluster-ip-range=10.96.0.0/24", "--service-account-issuer=https://kubernetes.default.svc",
		"--service-account-key-file=" + c.path("sa.pub"), "--service-account-signing-key-file=" + c.path("sa.key"),
		"--token-auth-file=" + c.path("tokens.csv"), "--authorization-mode=Node,RBAC", "--allow-privileged=true", "--profiling=false",
		"--kubelet-preferred-address-types=InternalIP", // node names do not resolve
		"--feature-gates=" + c.gates,
	}
}

// component are the flags that the controllers and the scheduler have in common.
func (c *ControlPlane) component(user string, port int) []string {
	kubeconfig := c.path(user + ".kubeconfig")
	return []string{
		"--kubeconfig=" + kubeconfig, "--authentication-kubeconfig=" + kubeconfig, "--authorization-kubeconfig=" + kubeconfig,
		"--authentication-skip-lookup=true", "--leader-elect=false", "--bind-address=127.0.0.1", fmt.Sprintf("--secure-port=%d", port),
		"--cert-dir=" + c.path("certs"), "--feature-gates=" + c.gates,
	}
}

func (c *ControlPlane) writeFiles() error {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		return err
	}
	public, err := x509.MarshalPKIXPublicKey(&key.PublicKey)
	if err != nil {
		return err
	}
	users := []string{
		adminToken + `,admin,1,"system:masters"`,
		controllerToken + ",system:kube-controller-manager,2",
		schedulerToken + ",system:kube-scheduler,3",
	}
	for i, node := range Kubelets {
		users = append(users, fmt.Sprintf(`%s,system:node:%s,%d,"system:nodes"`, NodeToken(node), node, 4+i))
	}
	certificate, private, err := cert.GenerateSelfSignedCertKey("127.0.0.1", []net.IP{net.ParseIP(ServiceIP)}, nil)
	if err != nil {
		return err
	}
	for name, content := range map[string][]byte{
		"tls.crt":    certificate,
		"tls.key":    private,
		"sa.key":     pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)}),
		"sa.pub":     pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: public}),
		"tokens.csv": []byte(strings.Join(users, "\n") + "\n"),
	} {
		if err := os.WriteFile(c.path(name), content, 0o600); err != nil {
			return err
		}
	}
	if _, err := c.Kubeconfig("controller", controllerToken); err != nil {
		return err
	}
	_, err = c.Kubeconfig("scheduler", schedulerToken)
	return err
}

// config is how a user with a token reaches the API server from here.
func (c *ControlPlane) config(token string) *rest.Config {
	return &rest.Config{
		Host: fmt.Sprintf("https://127.0.0.1:%d", c.Port), BearerToken: token,
		TLSClientConfig: rest.TLSClientConfig{Insecure: true}, // each start regenerates its certificate
		QPS:             -1,                                   // no limit
	}
}

// Kubeconfig writes a user's file and returns its path.
func (c *ControlPlane) Kubeconfig(user, token string) (string, error) {
	path := c.path(user + ".kubeconfig")
	return path, clientcmd.WriteToFile(clientcmdapi.Config{
		Clusters: map[string]*clientcmdapi.Cluster{"lab": {
			Server: fmt.Sprintf("https://127.0.0.1:%d", c.Port), InsecureSkipTLSVerify: true,
		}},
		AuthInfos:      map[string]*clientcmdapi.AuthInfo{user: {Token: token}},
		Contexts:       map[string]*clientcmdapi.Context{"lab": {Cluster: "lab", AuthInfo: user}},
		CurrentContext: "lab",
	}, path)
}

// AdminKubeconfig writes the administrator's file and returns its path.
func (c *ControlPlane) AdminKubeconfig() (string, error) { return c.Kubeconfig("admin", adminToken) }

// stop ends the programs in reverse dependency order.
func (c *ControlPlane) stop() {
	for _, p := range slices.Backward(c.processes) {
		p.Stop()
	}
}
