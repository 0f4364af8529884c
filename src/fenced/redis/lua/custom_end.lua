
end)()
if type(result) == 'table' and result['err'] then
  -- Clients resend a call after these errors, because the server sends them instead of running a script.
  local refusals = {
    '^ASK%s', '^MOVED%s', '^NOSCRIPT', '^TRYAGAIN%sMultiple%skeys',
    -- fred also takes a longer word for a redirection, if exactly two others follow.
    '^ASK[^ ]* [^ ]* [^ ]*$', '^MOVED[^ ]* [^ ]* [^ ]*$',
    -- The server can turn line breaks into spaces.
    '^ASK.*[\r\n]', '^MOVED.*[\r\n]',
  }
  for _, refusal_start in ipairs(refusals) do
    if string.find(tostring(result['err']), refusal_start) then
      return {err = string.format('ERR %s', result['err'])}
    end
  end
  return result
end
return {1, result}
