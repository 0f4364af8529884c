
end)()
if type(result) == 'table' and result['err'] then
  -- Clients resend a call after these errors, because the server sends them instead of running a script.
  for _, refusal_start in ipairs({'^ASK ', '^MOVED', '^NOSCRIPT', '^TRYAGAIN Multiple keys'}) do
    if string.find(tostring(result['err']), refusal_start) then
      return {err = string.format('ERR %s', result['err'])}
    end
  end
  return result
end
return {1, result}
