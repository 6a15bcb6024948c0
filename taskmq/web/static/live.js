// Refresh the page in place, preserving focus, selection, scroll position and open details.
// The dashboard also works without this script.
"use strict";

const EVERY = 5000;
let tag = null;
let held = false;
let leaving = false;
let sent = null;
let live = false; // stays true while the store is unreachable and the page shows only an error

// Return the text of a setting that is not edited. The digest of a value that differs by queue is not shown.
function shownText(seen) {
  return seen.value.startsWith("#") ? "" : seen.value;
}

// Update `old` to match `fresh` with minimal changes. Children with a data-key keep their elements when they move.
// An edited setting keeps both its input and the value that its user has seen. Any other follows the store.
// A form keeps its key, so that a refresh between two clicks cannot make them two actions.
function morph(old, fresh) {
  if (old.name === "form_key" && fresh.name === "form_key") return;
  const [seen, input] = old.hasAttribute("data-setting") ? old.querySelectorAll("input, select") : [];
  if (input && input.value.trim() !== shownText(seen)) return;
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && !(name === "open" && old.tagName === "DETAILS")) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value && !(name === "open" && old.tagName === "DETAILS")) old.setAttribute(name, value);
  }
  const keyed = new Map();
  for (const child of old.children) if (child.dataset.key !== undefined) keyed.set(child.dataset.key, child);
  let next = old.firstChild;
  for (const wanted of [...fresh.childNodes]) {
    const key = wanted.dataset && wanted.dataset.key;
    let mine = key === undefined ? next : keyed.get(key);
    if (!mine || mine.nodeName !== wanted.nodeName || (key === undefined && mine.dataset && mine.dataset.key !== undefined)) {
      old.insertBefore(document.importNode(wanted, true), next);
      continue;
    }
    if (mine !== next) old.insertBefore(mine, next);
    else next = next.nextSibling;
    if (mine.nodeType === Node.TEXT_NODE) {
      if (mine.data !== wanted.data) mine.data = wanted.data;
    } else if (mine.nodeType === Node.ELEMENT_NODE) morph(mine, wanted);
  }
  while (next) {
    const gone = next;
    next = next.nextSibling;
    gone.remove();
  }
  if (input && input.value.trim() !== shownText(seen)) input.value = shownText(seen);
}

function show(text) {
  const fresh = new DOMParser().parseFromString(text, "text/html");
  const focused = document.activeElement;
  document.title = fresh.title;
  for (const part of ["nav", "main"]) {
    const [mine, wanted] = [document.querySelector(part), fresh.querySelector(part)];
    if (mine && wanted) morph(mine, wanted);
  }
  if (focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
  ready();
}

async function refresh() {
  if (held || leaving || document.hidden || !live) return;
  try {
    const answer = await fetch(location.href, { headers: tag ? { "if-none-match": tag } : {} });
    if (answer.status === 304) document.getElementById("as-of").textContent = answer.headers.get("taskmq-as-of");
    else if (answer.ok || answer.status === 503) {
      const text = await answer.text();
      if (held || leaving || !new URL(answer.url).pathname.endsWith(location.pathname)) return;
      tag = answer.headers.get("etag");
      document.querySelector("main > [data-key=stale]")?.remove();
      show(text);
    } else stale([401, 403].includes(answer.status) ? "sign in again" : `the answer is HTTP ${answer.status}`);
  } catch {
    stale("the dashboard does not answer");
  }
}

// Show that the page is no longer updated. The next successful response is a full page, which removes the notice.
function stale(reason) {
  if (leaving) return;
  tag = null;
  const text = `This page is not being updated: ${reason}.`;
  const old = document.querySelector("main > [data-key=stale]");
  if (old?.textContent === text) return;
  old?.remove();
  const notice = Object.assign(document.createElement("p"), { className: "notice bad", role: "alert", textContent: text });
  notice.dataset.key = "stale";
  document.querySelector("main").prepend(notice);
}

// Submit a bulk action's form repeatedly, until the user stops it or no tasks are left.
async function again(form) {
  try {
    const answer = await fetch(form.action, { method: "POST", body: new URLSearchParams(new FormData(form)) });
    if (leaving) return;
    if (answer.redirected) history.replaceState(null, "", answer.url);
    show(await answer.text());
  } catch {
    const go = document.getElementById("go");
    if (go) go.textContent = "Server unreachable. Continue";
  }
}

function ready() {
  live ||= document.getElementById("as-of") !== null;
  const hold = document.getElementById("hold");
  if (hold) {
    hold.hidden = false;
    hold.textContent = held ? "Resume updates" : "Pause updates";
    hold.onclick = () => { held = !held; ready(); refresh(); };
  }
  const all = document.getElementById("all");
  if (all) {
    all.hidden = false;
    all.onchange = () => { for (const box of all.form.querySelectorAll("input[name^=task_]")) box.checked = all.checked; };
  }
  const form = document.querySelector("form[data-again]");
  if (form) setTimeout(() => { if (!leaving && form.isConnected) again(form); }, Number(form.dataset.again));
}

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || /^(INPUT|SELECT|TEXTAREA)$/.test(event.target.tagName)) return;
  event.preventDefault();
  document.getElementById("q")?.focus();
});
document.addEventListener("click", (event) => { if (event.target.id === "stop") leaving = true; });
document.addEventListener("submit", (event) => {
  if (event.target === sent) event.preventDefault(); // a double click
  if (event.target.method === "post") sent = event.target;
});
addEventListener("pagehide", () => { leaving = true; });
addEventListener("pageshow", () => { leaving = false; sent = null; });
document.addEventListener("visibilitychange", refresh);
setInterval(refresh, EVERY);
ready();
