// Package web tests the page of `gabion ui` in headless Chromium, against real servers. It is a
// module of its own, so that the product does not depend on the browser's driver.
//
// The tests need root, because they mount XFS disks. They never reload the page, and every tab
// is audited when its test ends: see tab.audit.
package web
