package web

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// Every element or attribute that these names could create has the class or the name "injected".
const (
	scriptName   = `<script class=injected>window.injected=1</script>`
	snapshotName = `"><img class=injected src=x onerror="window.injected=1">`
	consumerName = `<svg class=injected onload='window.injected=1'>`
	claimName    = `' injected="1" " injected='1' &lt;b&gt;`
)

func testMarkupStaysText(t *testing.T, s *site, b *browser) {
	s.fill(t, s.createVolume(t, scriptName, "<i class=injected>", claimName), consumerName, mib)
	s.cli(t, "snapshot", "create", scriptName, snapshotName)
	s.backUp(t, snapshotName)
	light.run(t, s.connect(t, scriptName, consumerName))
	p := b.open(t, s, s.ui, "")
	// The content security policy would stop a script, so this also looks for elements.
	awaitText := func(selector string, parts ...string) {
		t.Helper()
		p.await(selector, parts...)
		if call[bool](p, `() => "injected" in window || document.querySelector(".injected, [injected]") !== null`) {
			t.Fatalf("a name became markup by the time of %s", selector)
		}
	}

	id := s.id(t, scriptName)
	awaitText("#busiest tr", claimName)
	p.show("events")
	awaitText("#events li", scriptName)
	p.search("#event-search", "<img")
	awaitText("#events li", snapshotName)
	p.show("volumes")
	p.search("#search", scriptName)
	p.awaitCount(volumeNames, 1)
	awaitText(volumeRow(id), scriptName, consumerName, claimName)
	p.inspect("list")
	p.showVolume(id)
	awaitText("#volume-name", claimName)
	awaitText("#volume", consumerName, scriptName)
	awaitText("#snapshots", snapshotName)
	awaitText("#backups [data-backup]")
	p.inspect("details")
}

// A read-only caller never gets a token from the cluster, so this visits the page as an admin. The
// audit searches the responses.
func testNoSecretsWithAdminCredentials(t *testing.T, s *site, b *browser) {
	p := b.open(t, s, s.startUI(t, "admin:browser"), "")
	p.tour(s.id(t, "db"), func(string) {})
}

func testNewPassword(t *testing.T, s *site, b *browser) {
	file := s.path("password")
	setPassword := func(password string) { testkit.Check(t, os.WriteFile(file, []byte(password), 0o600)) }
	const first, second = "the-first-password", "the-second-password"
	setPassword(first)
	u := s.runUI(t, s.ui.credentials, "127.0.0.1:0", "--password-file", file)
	// A headless browser has no prompt, but its tabs share the password that a URL gave one of them.
	run(b.newTab(t), chromedp.Navigate(fmt.Sprintf("http://anyone:%s@%s/icon.svg", first, u.address())))
	p := b.open(t, s, u, "#/volumes")
	p.await(healthy)

	p.expectFailedRequests()
	setPassword(second)
	p.await("#stale", "The password has changed")
	p.inspect("login")
	// The button reloads the page, which makes the browser prompt. The audit needs the first document.
	call[bool](p, `() => {
		navigation.onnavigate = e => { e.preventDefault(); document.body.dataset.navigation = e.navigationType; };
		return true;
	}`)
	p.click("#stale button")
	p.await("body[data-navigation=reload]")
}

// tour visits every view and the details of the volume db, and calls visit when each has loaded.
func (p *tab) tour(db string, visit func(view string)) {
	p.t.Helper()
	p.show("overview")
	p.await("#racks [data-disk]")
	p.await("#recent li[data-type]")
	visit("overview")
	p.show("events")
	p.await("#events li[data-type]")
	visit("events")
	for _, view := range []string{"groups", "backups", "deleted"} {
		p.show(view)
		p.await("#view-" + view + " .range")
		visit(view)
	}
	p.show("volumes")
	p.await(volumeRow(db), "worker-1")
	visit("volumes")
	p.showVolume(db)
	p.await("#volume", "worker-1")
	p.awaitCount("#replicas [data-replica]", 3)
	visit("details")
	p.closeVolume()
}

// Another site that points its name at loopback can read nothing that the page can.
func testForeignHost(t *testing.T, s *site, b *browser) {
	_, port, _ := strings.Cut(s.ui.address(), ":")
	foreign := b.newTab(t)
	if r := run(foreign, chromedp.NavigateResponse(fmt.Sprintf("http://%s:%s/", foreignHost, port))); r.Status != http.StatusForbidden {
		t.Errorf("under a foreign name, the page has status %d", r.Status)
	}

	p := b.open(t, s, s.ui, "")
	p.tour(s.id(t, "db"), func(string) {})
	urls := make(map[string]bool)
	for _, q := range p.answered(s.ui.url) {
		urls[q.url] = true
	}
	for url := range urls {
		for host, want := range map[string]int{
			s.ui.address():                          http.StatusOK,
			"localhost:" + port:                     http.StatusOK,
			foreignHost:                             http.StatusForbidden,
			foreignHost + ":" + port:                http.StatusForbidden,
			"localhost." + foreignHost + ":" + port: http.StatusForbidden,
			"127.0.0.1." + foreignHost + ":" + port: http.StatusForbidden,
		} {
			r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
			testkit.Check(t, err)
			r.Host = host
			answer, err := http.DefaultClient.Do(r)
			testkit.Check(t, err)
			body, err := io.ReadAll(answer.Body)
			answer.Body.Close()
			testkit.Check(t, err)
			if answer.StatusCode != want || want != http.StatusOK && strings.Contains(string(body), "store-") {
				t.Errorf("%s with Host %s: status %d, want %d: %.200s", url, host, answer.StatusCode, want, body)
			}
		}
	}
}
