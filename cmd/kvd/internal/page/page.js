// Keeps the page as it would be if it were loaded again. What has not changed is not touched, so a
// selection stays. Elements are told apart by their places, so those that come and go are the last
// ones of their parents, or empty while they are away.
'use strict'

function renew(old, fresh) {
  if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh)
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data
    return
  }
  if (old.nodeType !== Node.ELEMENT_NODE || old.id === 'key') return // that was asked for once
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value)
  }
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && name !== 'open') old.removeAttribute(name)
  }
  const before = [...old.childNodes], after = [...fresh.childNodes]
  after.forEach((node, i) => before[i] ? renew(before[i], node) : old.append(node))
  before.slice(after.length).forEach(node => node.remove())
}

const contact = document.getElementById('contact')
let source, again

// A page that nobody sees asks for nothing: a browser has few connections for all of its pages.
function follow() {
  source?.close()
  clearTimeout(again)
  if (document.hidden) return
  source = new EventSource('/live')
  source.onmessage = event => {
    const fresh = new DOMParser().parseFromString(JSON.parse(event.data), 'text/html')
    renew(document.querySelector('main'), fresh.querySelector('main'))
    contact.textContent = 'live'
    document.body.classList.remove('lost')
  }
  source.onerror = () => {
    if (!document.body.classList.contains('lost')) {
      contact.textContent = 'no response since ' + new Date().toLocaleTimeString()
    }
    document.body.classList.add('lost')
    if (source.readyState === EventSource.CLOSED) again = setTimeout(follow, 5000)
  }
}

document.addEventListener('visibilitychange', follow)
follow()
