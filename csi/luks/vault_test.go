package luks

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
)

// vault is a real server in development mode, with TLS, on loopback.
type vault struct {
	t            *testing.T
	dir, address string
	env          []string
	stop         func()
}

func startVault(t *testing.T) *vault {
	program := os.Getenv("GABION_VAULT_SERVER")
	if program == "" {
		t.Skip("needs a Vault server: run make vault")
	}
	address := loopback.Address(t)
	v := &vault{t: t, dir: t.TempDir(), address: "https://" + address}
	testkit.Check(t, os.Symlink(testkit.Must(filepath.Abs(testkit.Must(exec.LookPath(program)))), filepath.Join(v.dir, "vault")))
	v.env = []string{ // none of the user's own Vault settings
		"PATH=" + v.dir + ":" + os.Getenv("PATH"), "HOME=" + v.dir,
		"VAULT_ADDR=" + v.address, "VAULT_TOKEN=root", "VAULT_CACERT=" + filepath.Join(v.dir, "vault-ca.pem"),
	}
	server := exec.Command(program, "server", "-dev-tls", "-dev-tls-cert-dir", v.dir, "-dev-listen-address", address,
		"-dev-root-token-id", "root", "-dev-no-store-token")
	log := testkit.Must(os.Create(filepath.Join(v.dir, "log")))
	defer log.Close()
	server.Env, server.Stdout, server.Stderr = v.env[:2], log, log
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	testkit.Check(t, server.Start())
	v.stop = sync.OnceFunc(func() { _, _ = server.Process.Kill(), server.Wait() })
	t.Cleanup(func() {
		if v.stop(); t.Failed() {
			t.Logf("Vault's log:\n%s", v.file("log"))
		}
	})
	testkit.Eventually(t, 3*time.Minute, "Vault starts", func() bool { return strings.Contains(v.file("log"), "Root Token:") })
	return v
}

func (v *vault) file(name string) string {
	return string(testkit.Must(os.ReadFile(filepath.Join(v.dir, name))))
}

func (v *vault) shell(script string) string {
	v.t.Helper()
	var stderr strings.Builder
	cmd := exec.Command("sh", "-ec", script)
	cmd.Dir, cmd.Env, cmd.Stderr = v.dir, v.env, &stderr
	out, err := cmd.Output()
	if err != nil {
		v.t.Fatalf("%s: %v: %s", script, err, &stderr)
	}
	return string(out)
}

// example returns the manual's code block that starts with the given text.
func example(t *testing.T, start string) string {
	page := testkit.Must(os.ReadFile("../../docs/use/encryption.md"))
	match := regexp.MustCompile("(?s)```sh\n(" + regexp.QuoteMeta(start) + ".*?)```").FindSubmatch(page)
	if match == nil {
		t.Fatalf("the manual has no example that starts with %q", start)
	}
	return string(match[1])
}

func TestVault(t *testing.T) {
	v := startVault(t)
	v.shell(example(t, "vault secrets enable"))
	v.shell("vault write -f transit/keys/next")
	service := map[string]string{"vaultAddress": v.address, "vaultCA": v.file("vault-ca.pem")}
	secret := with(with(service, "vaultRoleId", v.file("vaultRoleId")), "vaultSecretId", v.file("vaultSecretId"))
	blank := newRig(t)
	blank.refuses(secret, "next", block.ErrPermission, `refused to encrypt with transit key "next"`)
	v.shell(`echo 'path "transit/encrypt/*" { capabilities = ["update"] }
		path "transit/decrypt/*" { capabilities = ["update"] }' | vault policy write gabion -`)

	r, snapshot := testRewrapping(t, secret, func() { v.shell(example(t, "vault write -f transit/keys/volumes/rotate")) })
	byToken := with(service, "vaultToken", v.shell("vault token create -policy gabion -field token"))
	r.mustStage(byToken, "volumes", "key needs no rewrapping")

	v.shell("device=" + r.path + "\n" + example(t, "wrapped="))
	r.mustStage(testkit.Must(ReadKeyFiles(filepath.Join(v.dir, "passphrase"), nil)), "", "")

	blank.refuses(secret, "misspelt", block.ErrPermission, "check that the key exists")
	blank.refuses(with(secret, "vaultSecretId", "wrong"), "volumes", block.ErrPermission, "refused to log in")
	blank.refuses(with(byToken, "vaultToken", "expired"), "volumes", block.ErrPermission, "credentials have not expired")
	blank.refuses(with(with(service, "vaultToken", "root"), "vaultTransitMount", "other"), "volumes", block.ErrPrecondition, "check vaultTransitMount")
	blank.refuses(with(secret, "vaultCA", ""), "volumes", block.ErrUnavailable, "is not trusted")
	blank.refuses(with(secret, "vaultAddress", strings.Replace(v.address, "https", "http", 1)), "volumes", block.ErrUnavailable, "vaultAddress")

	v.shell("vault write transit/keys/volumes/config min_decryption_version=2")
	r.mustStage(secret, "volumes", "key needs no rewrapping")
	snapshot.refuses(secret, "volumes", block.ErrPrecondition, "too old")
	v.shell("vault write transit/keys/volumes/config min_decryption_version=1")
	snapshot.mustStage(secret, "volumes", `"key rewrapped"`)

	testLockout(t, v, secret)

	v.shell("vault operator seal")
	blank.refuses(secret, "volumes", block.ErrUnavailable, "Vault is sealed")
	r.refuses(secret, "volumes", block.ErrUnavailable, "Vault is sealed")
	v.stop()
	blank.refuses(secret, "volumes", block.ErrUnavailable, "is unreachable")
	r.refuses(secret, "volumes", block.ErrUnavailable, "is unreachable")
}

// testLockout checks that outdated credentials do not lock out the valid ones of their role.
func testLockout(t *testing.T, v *vault, valid map[string]string) {
	outdated := with(valid, "vaultSecretId", "outdated")
	wrap := func(node *Attacher, secret map[string]string) error {
		_, err := testkit.Must(node.secretsOf(secret, "volumes")).wrap(t.Context(), newKey())
		return err
	}
	// afterRetries lets some nodes retry the outdated credentials, and then tries the valid ones.
	afterRetries := func(nodes int) (node *Attacher, err error) {
		for range nodes {
			node = New(Config{})
			for range 6 {
				if err := wrap(node, outdated); !errors.Is(err, block.ErrPermission) || !strings.Contains(err.Error(), "lockout") {
					t.Fatalf("outdated credentials: %v", err)
				}
			}
		}
		return node, wrap(node, valid)
	}
	if _, err := afterRetries(6); err != nil {
		t.Fatalf("six nodes, with the manual's settings: %v", err)
	}
	v.shell("vault auth tune -user-lockout-disable=false approle")
	if _, err := afterRetries(4); err != nil {
		t.Fatalf("four nodes, with Vault's defaults: %v", err)
	}
	node, locked := afterRetries(5)
	if locked == nil {
		t.Fatal("five nodes have not locked the role")
	}
	printed := ""
	for _, advice := range regexp.MustCompile("`(vault [^`]+)`").FindAllStringSubmatch(locked.Error(), -1) {
		printed += v.shell(advice[1])
	}
	if err := wrap(node, valid); err != nil || !strings.Contains(printed, valid["vaultRoleId"]) {
		t.Errorf("the advice of %q prints %q, and leads to %v", locked, printed, err)
	}
}
