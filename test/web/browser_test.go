package web

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// foreignHost resolves to loopback in the browser, as another site's name does in DNS rebinding.
const foreignHost = "rebound.test"

// browser is a headless Chromium that can reach only this machine.
type browser struct{ ctx context.Context }

func newBrowser(t *testing.T) *browser {
	t.Helper()
	path, err := exec.LookPath("chromium")
	testkit.Check(t, err)
	// The defaults disable background networking, and the sandbox only for root.
	options := append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.ExecPath(path), chromedp.DisableGPU, chromedp.StartTimeout(timeout),
		chromedp.Flag("disable-quic", true), chromedp.Flag("disable-component-update", true), chromedp.Flag("no-proxy-server", true),
		chromedp.Flag("host-resolver-rules", "MAP "+foreignHost+" 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"))
	ctx, cancel := chromedp.NewExecAllocator(context.Background(), options...)
	t.Cleanup(cancel)
	ctx, _ = chromedp.NewContext(ctx)
	t.Cleanup(func() { chromedp.Cancel(ctx) })
	testkit.Check(t, chromedp.Do(ctx))
	return &browser{ctx}
}

// tab is the browser tab of one test. Its methods fail that test.
type tab struct {
	t   *testing.T
	ctx context.Context
	recording
}

func (b *browser) newTab(t *testing.T) *tab {
	t.Helper()
	ctx, cancel := chromedp.NewContext(b.ctx)
	t.Cleanup(cancel)
	testkit.Check(t, chromedp.Do(ctx))
	p := &tab{t: t, ctx: ctx}
	p.resize(1360, 900)
	p.setTheme("light")
	return p
}

// open shows a route of the page in a new tab, which is audited when the test ends.
func (b *browser) open(t *testing.T, s *site, u *ui, route string) *tab {
	t.Helper()
	p := b.newTab(t)
	testkit.Check(t, chromedp.Listen(p.ctx, p.record))
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the page shows:\n%.4000s", strings.Join(p.texts("body"), ""))
			p.picture("failure")
		}
		p.audit(u.url, s.secrets)
	})
	run(p, chromedp.Navigate(u.url+route))
	return p
}

func run[T any](p *tab, action chromedp.Action[T]) T {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.ctx, timeout)
	defer cancel()
	result, err := chromedp.Run(ctx, action)
	testkit.Check(p.t, err)
	return result
}

// call calls a JavaScript function in the page, and returns its result.
func call[T any](p *tab, function string, args ...string) T {
	p.t.Helper()
	list, err := json.Marshal(append([]string{}, args...))
	testkit.Check(p.t, err)
	return run(p, chromedp.Evaluate[T](fmt.Sprintf("(%s)(...%s)", function, list), chromedp.EvalAwaitPromise))
}

// texts returns the text of each visible element that a CSS selector matches.
func (p *tab) texts(selector string) []string {
	p.t.Helper()
	return call[[]string](p, `s => [...document.querySelectorAll(s)].filter(e => e.checkVisibility()).map(e => e.innerText ?? "")`, selector)
}

// attributes returns an attribute of each element that a selector matches.
func (p *tab) attributes(selector, name string) []string {
	p.t.Helper()
	return call[[]string](p, `(s, name) => [...document.querySelectorAll(s)].map(e => e.getAttribute(name) ?? "")`, selector, name)
}

// await waits for a visible element that matches a selector and contains all the parts.
func (p *tab) await(selector string, parts ...string) {
	p.t.Helper()
	testkit.Succeeds(p.t, timeout, func() error {
		texts := p.texts(selector)
		if !slices.ContainsFunc(texts, func(text string) bool { return containsAll(text, parts) }) {
			return fmt.Errorf("no %s contains %q; there are %.300q", selector, parts, texts)
		}
		return nil
	})
}

// awaitCount waits until a selector matches exactly n visible elements.
func (p *tab) awaitCount(selector string, n int) {
	p.t.Helper()
	testkit.Succeeds(p.t, timeout, func() error {
		if got := len(p.texts(selector)); got != n {
			return fmt.Errorf("%d elements match %s, want %d", got, selector, n)
		}
		return nil
	})
}

// click clicks with the mouse on the first element that a selector matches.
func (p *tab) click(selector string) {
	p.t.Helper()
	p.await(selector)
	at := call[[2]float64](p, `s => {
		const element = document.querySelector(s);
		element.scrollIntoView({block: "center", inline: "nearest", behavior: "instant"});
		const [box] = element.getClientRects(); // a link may wrap
		return [box.x + box.width / 2, box.y + box.height / 2];
	}`, selector)
	run(p, chromedp.MouseClickXY(at[0], at[1]))
}

// press types keys into whatever has the focus.
func (p *tab) press(keys string) {
	p.t.Helper()
	for _, key := range keys {
		// chromedp.KeyEvent would type the character even if the page cancels the keydown event.
		events := kb.Encode(key)
		down, up := events[0], events[len(events)-1]
		down.Text = events[1].Text
		for _, event := range []*input.DispatchKeyEventParams{down, up} {
			_, err := chromedp.Call(p.ctx, input.DispatchKeyEvent, *event)
			testkit.Check(p.t, err)
		}
	}
}

// show switches to the view overview, volumes or events.
func (p *tab) show(view string) {
	p.t.Helper()
	p.click("nav a[data-view=" + view + "]")
	p.await("#view-" + view)
}

// search replaces the text in a search box.
func (p *tab) search(box, text string) {
	p.t.Helper()
	p.click(box)
	call[bool](p, `() => { document.activeElement.select(); return true; }`)
	p.press(text)
}

// showVolume opens the details of a volume from the list, which must show it.
func (p *tab) showVolume(id string) {
	p.t.Helper()
	p.click(volumeRow(id) + " a.name")
	p.await("dialog#volume[open]", id)
}

func (p *tab) closeVolume() {
	p.t.Helper()
	p.click("#volume-close")
	p.awaitCount("dialog#volume[open]", 0)
}

func volumeRow(id string) string { return fmt.Sprintf("#volumes tr[data-volume=%q]", id) }

func (p *tab) resize(width, height int64) {
	p.t.Helper()
	run(p, chromedp.EmulateViewport(width, height))
}

// setTheme sets the system's preference to light or dark.
func (p *tab) setTheme(theme string) {
	p.t.Helper()
	_, err := chromedp.Call(p.ctx, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{
		Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: theme}},
	})
	testkit.Check(p.t, err)
}

// picture saves what the tab shows, if -pictures asks for it.
func (p *tab) picture(name string) {
	p.t.Helper()
	if *pictures != "" {
		file := filepath.Join(*pictures, filepath.Base(p.t.Name())+"-"+name+".png")
		testkit.Check(p.t, os.WriteFile(file, run(p, chromedp.CaptureScreenshot()), 0o644))
	}
}
